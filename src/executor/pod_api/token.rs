//! Makes and checks the tokens with which pods prove to their node which attempt they belong to.
//!
//! - A token is a JSON Web Token (RFC 7519) with the algorithm HS256.
//! - The key is random and exists only in the memory of this process. So only this run of the node can make tokens, and
//!   no pod can change its own into that of another attempt.
//! - A token has no end date. The pod API accepts it while its attempt runs.

use aws_lc_rs::hmac;
use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};

use flockwork_model::id::{AttemptKey, Dot, ObjectId};

/// The header of every token. Tokens with another header are refused, whatever algorithm they name.
const HEADER: &str = r#"{"alg":"HS256","typ":"JWT"}"#;

/// The content of a token.
#[derive(Debug, Serialize, Deserialize)]
struct Claims {
    /// The id of the job.
    sub: ObjectId,
    /// The write id of the claim, which names the attempt.
    claim: Dot,
}

/// The key that signs the tokens.
#[derive(Debug)]
pub(crate) struct TokenKey(hmac::Key);

impl TokenKey {
    pub(crate) fn new(secret: &[u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Returns the token of an attempt.
    ///
    /// # Errors
    /// The attempt cannot be written as JSON.
    pub(super) fn token_of(&self, attempt: AttemptKey) -> serde_json::Result<String> {
        let claims = serde_json::to_vec(&Claims { sub: attempt.job, claim: attempt.claim })?;
        let signed = format!("{}.{}", BASE64URL_NOPAD.encode(HEADER.as_bytes()), BASE64URL_NOPAD.encode(&claims));
        let signature = hmac::sign(&self.0, signed.as_bytes());
        Ok(format!("{signed}.{}", BASE64URL_NOPAD.encode(signature.as_ref())))
    }

    /// Returns the attempt to which the token belongs. Returns `None` if this key did not sign the token.
    pub(super) fn attempt_of(&self, token: &str) -> Option<AttemptKey> {
        let (signed, signature) = token.rsplit_once('.')?;
        hmac::verify(&self.0, signed.as_bytes(), &BASE64URL_NOPAD.decode(signature.as_bytes()).ok()?).ok()?;
        let (_, claims) = signed.split_once('.')?;
        let Claims { sub, claim } = serde_json::from_slice(&BASE64URL_NOPAD.decode(claims.as_bytes()).ok()?).ok()?;
        Some(AttemptKey { job: sub, claim })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Generation, NodeId};

    #[test]
    fn only_the_unchanged_token_of_this_run_is_accepted() {
        let key = TokenKey::new(&rand::random());
        let claim = Dot { actor: Actor { node: NodeId(7), generation: Generation(1) }, counter: 3 };
        let attempt = AttemptKey { job: ObjectId(5), claim };
        let token = key.token_of(attempt).unwrap();
        assert_eq!(key.attempt_of(&token), Some(attempt));
        assert_eq!(TokenKey::new(&rand::random()).attempt_of(&token), None);
        let other = key.token_of(AttemptKey { job: ObjectId(6), claim }).unwrap();
        let parts = |token: &str| token.split('.').map(str::to_owned).collect::<Vec<_>>();
        let mixed = format!("{}.{}.{}", parts(&token)[0], parts(&other)[1], parts(&token)[2]);
        for wrong in [mixed.as_str(), "", "..", &token[1..], &token[..token.len() - 4]] {
            assert_eq!(key.attempt_of(wrong), None, "{wrong}");
        }
    }
}
