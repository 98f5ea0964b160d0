//! Makes keys from secrets, signs statements with them, and checks signatures.
//!
//! All keys are ECDSA keys on the curve P-256, because browsers and `curl` accept them too. A key is stored as a secret
//! of 128 random bits, from which it is derived. That is as strong as the curve.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey,
};

use flockwork_model::id::KeyId;
use flockwork_model::invite::{Invite, Secret};
use flockwork_model::roster::{Content, Statement};

/// Separates these signatures from all others that the same key makes, for instance in TLS.
const SIGNATURE_CONTEXT: &[u8] = b"flockwork statement 1\0";

/// The error if the cryptography library refuses a key. It gives no reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cryptography library refuses the key")]
pub struct KeyError;

/// A private key and its public key.
#[derive(Debug, Clone)]
pub struct Key {
    pair: Arc<EcdsaKeyPair>,
    /// `SubjectPublicKeyInfo` (RFC 5280).
    public: Vec<u8>,
    id: KeyId,
}

impl Key {
    /// Derives the key that belongs to a secret.
    ///
    /// # Errors
    /// One secret in four billion has no key.
    pub fn from_secret(secret: Secret) -> Result<Self, KeyError> {
        // An `ECPrivateKey` (RFC 5915) with only the version and the private key.
        const HEADER: [u8; 7] = [0x30, 0x25, 0x02, 0x01, 0x01, 0x04, 0x20];
        let scalar = blake3::derive_key("flockwork 2026-12 P-256 private key", &secret.0);
        let der = [&HEADER[..], &scalar].concat();
        let pair = EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_FIXED_SIGNING, &der).map_err(|_| KeyError)?;
        let public: PublicKeyX509Der<'_> = pair.public_key().as_der().map_err(|_| KeyError)?;
        let public = public.as_ref().to_vec();
        Ok(Self { id: KeyId::of(&public), pair: Arc::new(pair), public })
    }

    /// Makes a new key.
    pub fn random() -> (Secret, Self) {
        loop {
            let secret = Secret(rand::random());
            if let Ok(key) = Self::from_secret(secret) {
                return (secret, key);
            }
        }
    }

    /// The id of the public key.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// The public key (`SubjectPublicKeyInfo`, RFC 5280).
    pub fn public(&self) -> &[u8] {
        &self.public
    }

    /// The private key in the form that the TLS library reads (PKCS #8).
    pub(super) fn to_pkcs8(&self) -> Result<Vec<u8>, KeyError> {
        self.pair.to_pkcs8v1().map(|der| der.as_ref().to_vec()).map_err(|_| KeyError)
    }

    /// Signs a statement for the roster of `cluster`.
    ///
    /// # Errors
    /// The content cannot be encoded.
    pub fn sign(&self, cluster: KeyId, content: &Content) -> Result<Statement, KeyError> {
        let content = content.encode().map_err(|_| KeyError)?;
        let signed = signed_bytes(cluster, &self.public, &content);
        let signature = self.pair.sign(&SystemRandom::new(), &signed).map_err(|_| KeyError)?;
        Ok(Statement { signer: self.public.clone(), content, signature: signature.as_ref().to_vec() })
    }
}

/// Encrypts files that only the node with this secret can read.
#[derive(Debug)]
pub(crate) struct FileKey(RandomizedNonceKey);

impl FileKey {
    pub(super) fn from_secret(secret: Secret) -> Result<Self, KeyError> {
        let key = blake3::derive_key("flockwork 2026-12 file encryption", &secret.0);
        RandomizedNonceKey::new(&AES_256_GCM, &key).map(Self).map_err(|_| KeyError)
    }

    /// Returns the content of the file: a random nonce, and the encrypted bytes.
    pub(crate) fn seal(&self, mut content: Vec<u8>) -> Result<Vec<u8>, KeyError> {
        let nonce = self.0.seal_in_place_append_tag(Aad::empty(), &mut content).map_err(|_| KeyError)?;
        Ok([nonce.as_ref(), &content[..]].concat())
    }

    /// Decrypts the content of a file. Returns `None` if this key has not encrypted it.
    pub(crate) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, content) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut content = content.to_vec();
        let plain = self.0.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut content).ok()?;
        Some(plain.to_vec())
    }
}

/// Whether the signature of a statement is valid in the roster of `cluster`.
pub fn is_genuine(cluster: KeyId, statement: &Statement) -> bool {
    let signed = signed_bytes(cluster, &statement.signer, &statement.content);
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &statement.signer);
    key.verify(&signed, &statement.signature).is_ok()
}

fn signed_bytes(cluster: KeyId, signer: &[u8], content: &[u8]) -> Vec<u8> {
    let length = (signer.len() as u64).to_be_bytes();
    [SIGNATURE_CONTEXT, &cluster.0.to_be_bytes(), &length, signer, content].concat()
}

/// Makes an invite for a new cluster. All nodes that start with the same invite form one cluster, so several can start
/// at once.
pub fn found_cluster(addresses: Vec<String>) -> Invite {
    let (secret, founder) = Key::random();
    Invite { cluster: founder.id(), secret, addresses }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use flockwork_model::id::NodeId;

    #[test]
    fn statement_is_genuine_only_unchanged_and_in_its_cluster() {
        let (secret, key) = Key::random();
        assert_eq!(Key::from_secret(secret).unwrap().id(), key.id());
        let statement = key.sign(KeyId(1), &Content::Node { key: key.id(), node: NodeId(2) }).unwrap();
        assert!(is_genuine(KeyId(1), &statement));
        assert!(!is_genuine(KeyId(2), &statement));
        let revoke = Content::Revoke { key: key.id(), keep: BTreeSet::new(), cancels_jobs: false }.encode().unwrap();
        assert!(!is_genuine(KeyId(1), &Statement { content: revoke, ..statement.clone() }));
        let (_, other) = Key::random();
        assert!(!is_genuine(KeyId(1), &Statement { signer: other.public().to_vec(), ..statement.clone() }));
        assert!(!is_genuine(KeyId(1), &Statement { signature: vec![0; 64], ..statement }));
    }
}
