//! Reads and writes invites and tokens. A machine joins a cluster with an invite. A person sends requests with a token.
//!
//! Both have a prefix, the id of the cluster, a secret, a checksum, and addresses of members:
//! `fwi_k3v7...@10.0.0.1:7071,10.0.0.2:7071`.
//!
//! - The secret of an invite (`fwi_`) is its private key in the [roster](super::roster). So everyone who has the text
//!   can admit nodes until the invite ends.
//! - The secret of a token (`fwt_`) is sent with each request. The roster contains only its hash.

use std::fmt;
use std::str::FromStr;

use crate::id::KeyId;

const INVITE_PREFIX: &str = "fwi_";
const TOKEN_PREFIX: &str = "fwt_";

/// Base32 with lower-case letters, so that the text can be selected with a double click and read aloud.
fn encoding() -> data_encoding::Encoding {
    let mut specification = data_encoding::Specification::new();
    specification.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    specification.encoding().expect("32 different symbols are a valid base32")
}

/// 128 random bits, from which a private key is derived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret(pub [u8; 16]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A text with which machines join a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invite {
    /// The id of the cluster.
    pub cluster: KeyId,
    /// The secret of the key that admits the new node.
    pub secret: Secret,
    /// Cluster addresses of members, as `host:port`. Empty for nodes that start a new cluster together on one machine.
    pub addresses: Vec<String>,
}

/// A text with which people and programs use the HTTP interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The id of the cluster. Clients use it to recognize the nodes of the cluster.
    pub cluster: KeyId,
    /// The secret that proves who sends a request.
    pub secret: Secret,
    /// Addresses of nodes for clients, as `host:port`. Programs that know the addresses do not need them.
    pub addresses: Vec<String>,
}

impl Token {
    /// The id of the token in the roster.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.secret.0)
    }

    /// The text for the header of a request, without addresses.
    pub fn to_header(&self) -> String {
        encode(TOKEN_PREFIX, self.cluster, self.secret)
    }
}

impl fmt::Display for Invite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_with_addresses(f, &encode(INVITE_PREFIX, self.cluster, self.secret), &self.addresses)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_with_addresses(f, &self.to_header(), &self.addresses)
    }
}

fn encode(prefix: &str, cluster: KeyId, secret: Secret) -> String {
    let content = [cluster.0.to_be_bytes(), secret.0].concat();
    let checksum = crc32fast::hash(&content).to_be_bytes();
    format!("{prefix}{}", encoding().encode(&[&content[..], &checksum].concat()))
}

fn write_with_addresses(f: &mut fmt::Formatter<'_>, text: &str, addresses: &[String]) -> fmt::Result {
    f.write_str(text)?;
    if addresses.is_empty() { Ok(()) } else { write!(f, "@{}", addresses.join(",")) }
}

/// Reads a text without its prefix. Returns `None` if it has wrong, missing or additional characters.
fn decode(text: &str) -> Option<(KeyId, Secret, Vec<String>)> {
    let (encoded, addresses) = text.split_once('@').unwrap_or((text, ""));
    let bytes = encoding().decode(encoded.as_bytes()).ok()?;
    let (content, checksum) = bytes.split_last_chunk()?;
    let is_intact = crc32fast::hash(content) == u32::from_be_bytes(*checksum);
    let (cluster, secret) = content.split_first_chunk().filter(|_| is_intact)?;
    let addresses = addresses.split(',').filter(|address| !address.is_empty()).map(str::to_owned).collect();
    Some((KeyId(u128::from_be_bytes(*cluster)), Secret(secret.try_into().ok()?), addresses))
}

/// The error for a text that is no invite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseInviteError {
    /// The text does not begin like an invite.
    #[error("an invite begins with fwi_; `flockwork invite` prints one")]
    NoInvite,
    /// The text has wrong, missing or additional characters.
    #[error("the invite is damaged: copy the whole text again")]
    Damaged,
}

impl FromStr for Invite {
    type Err = ParseInviteError;

    fn from_str(text: &str) -> Result<Self, ParseInviteError> {
        let text = text.trim().strip_prefix(INVITE_PREFIX).ok_or(ParseInviteError::NoInvite)?;
        let (cluster, secret, addresses) = decode(text).ok_or(ParseInviteError::Damaged)?;
        Ok(Self { cluster, secret, addresses })
    }
}

/// The error for a text that is no token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseTokenError {
    /// The text does not begin like a token.
    #[error("a token begins with fwt_; `flockwork token create` prints one")]
    NoToken,
    /// The text has wrong, missing or additional characters.
    #[error("the token is damaged: copy the whole text again")]
    Damaged,
}

impl FromStr for Token {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let text = text.trim().strip_prefix(TOKEN_PREFIX).ok_or(ParseTokenError::NoToken)?;
        let (cluster, secret, addresses) = decode(text).ok_or(ParseTokenError::Damaged)?;
        Ok(Self { cluster, secret, addresses })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_character_is_noticed() {
        let addresses = vec!["10.0.0.1:7071".to_owned(), "build:7071".to_owned()];
        let invite = Invite { cluster: KeyId(u128::MAX / 7), secret: Secret([9; 16]), addresses };
        let text = invite.to_string();
        assert_eq!(text.parse(), Ok(invite.clone()));
        assert_eq!(Invite { addresses: Vec::new(), ..invite }.to_string(), text.split('@').next().unwrap());
        let end = text.find('@').unwrap();
        for at in INVITE_PREFIX.len()..end {
            let other = if &text[at..=at] == "a" { "b" } else { "a" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert_eq!(changed.parse::<Invite>(), Err(ParseInviteError::Damaged), "{changed}");
        }
        for (wrong, why) in [("", ParseInviteError::NoInvite), ("fwi_", ParseInviteError::Damaged)] {
            assert_eq!(wrong.parse::<Invite>(), Err(why));
        }
        let Invite { cluster, secret, addresses } = text.parse().unwrap();
        let token = Token { cluster, secret, addresses };
        assert_eq!(token.to_string().parse(), Ok(token.clone()));
        assert_eq!(token.to_string(), format!("{}@10.0.0.1:7071,build:7071", token.to_header()));
        assert_eq!(text.parse::<Token>(), Err(ParseTokenError::NoToken), "an invite is no token");
    }
}
