//! Encrypts the connections of clients, and lets clients check that a server belongs to their cluster.
//!
//! - A node has a certificate for its key, because browsers and `curl` need one. No authority has signed it.
//! - The certificate contains the statements of the [roster](flockwork_model::roster) that lead from the founder of the
//!   cluster to the key of the node. A token contains the id of the founder. So a client with a token can check every
//!   node, also those that have joined later, and needs no list of keys.
//!
//! Only this file and `tls.rs` use the TLS library.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, KeyPair};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::keys::{Key, is_genuine};
use super::tls::{SCHEMES, no_tls12};
use crate::private;
use flockwork_model::encoding;
use flockwork_model::id::KeyId;
use flockwork_model::roster::{Roster, Statement};

/// The id of the certificate extension with the statements: a random UUID in seven parts, below an arc that Microsoft
/// keeps for such ids. Programs in Go refuse a certificate if one of these numbers has more than 31 bits.
///
/// Clients search for [`PROOF_MARKER`], so they also accept the other id of versions up to 0.2.0.
const PROOF_EXTENSION: [u64; 14] =
    [1, 2, 840, 113_556, 1, 8_000, 2_554, 62_097, 25_674, 61_975, 16_487, 47_075, 2_231_211, 14_841_919];

/// The version of the certificate's layout. A node replaces a stored certificate that has another one.
const LAYOUT: u32 = 2;

/// The beginning of the extension's content. Clients search for it, and so need no parser for certificates. The
/// statements have signatures of their own, so their place in the certificate does not matter.
const PROOF_MARKER: &[u8] = b"flockwork proof\0";

/// Does the TLS handshake with clients.
#[derive(Clone)]
pub struct Https(TlsAcceptor);

impl std::fmt::Debug for Https {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Https").finish_non_exhaustive()
    }
}

impl Https {
    /// Reads the certificate from `file`, or makes one if its content must change. Some clients compare the whole
    /// certificate, so a restart must not change it.
    pub(crate) fn new(key: &Key, proof: &[Statement], names: &[String], file: &Path) -> io::Result<Self> {
        let private = PrivatePkcs8KeyDer::from(key.to_pkcs8().map_err(io::Error::other)?);
        let proof = encoding::to_vec(proof).map_err(io::Error::other)?;
        let mut names: Vec<String> = names.iter().map(|name| name.trim_matches(['[', ']']).to_owned()).collect();
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names.sort();
        names.dedup();
        let content = blake3::hash(&[names.join(" ").as_bytes(), &proof].concat()).to_hex();
        let first_line = format!("flockwork certificate {LAYOUT} {content}\n");
        let stored = std::fs::read_to_string(file).ok().filter(|text| text.starts_with(&first_line));
        let text = match stored {
            Some(text) => text,
            None => {
                let pair = KeyPair::try_from(&private).map_err(io::Error::other)?;
                let certificate = certificate(key, proof, names).and_then(|params| params.self_signed(&pair));
                let text = first_line + &certificate.map_err(io::Error::other)?.pem();
                private::replace(file, text.as_bytes())?;
                text
            }
        };
        let certificate = CertificateDer::from_pem_slice(text.as_bytes()).map_err(io::Error::other)?;
        let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
        let config = builder.with_no_client_auth().with_single_cert(vec![certificate], PrivateKeyDer::from(private));
        let mut config = config.map_err(io::Error::other)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self(TlsAcceptor::from(Arc::new(config))))
    }

    /// Does the handshake with a client.
    ///
    /// # Errors
    /// The client is gone, or does not support TLS 1.3.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        self.0.accept(stream).await
    }
}

fn certificate(key: &Key, proof: Vec<u8>, names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    // The default depends only on the key. Firefox refuses a certificate with the issuer and the number of another one.
    params.serial_number = Some(rand::random::<u128>().to_be_bytes().to_vec().into());
    params.distinguished_name = DistinguishedName::new();
    // Some programs refuse a list of certificates with equal subjects.
    params.distinguished_name.push(DnType::CommonName, format!("flockwork {}", key.id()));
    let content = der_octet_string(&[PROOF_MARKER, &proof].concat());
    params.custom_extensions.push(CustomExtension::from_oid_content(&PROOF_EXTENSION, content));
    // The default dates are 1975 and 4096. Keys have no end date.
    Ok(params)
}

/// Encodes `content` as an octet string of ASN.1, because extensions must contain a value of ASN.1.
fn der_octet_string(content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let first = length.iter().position(|byte| *byte != 0).unwrap_or(length.len() - 1);
    let length = &length[first..];
    // The long form of the length: the number of its bytes, and then these bytes.
    let header = [0x04, 0x80 | u8::try_from(length.len()).unwrap_or_default()];
    [&header[..], length, content].concat()
}

/// Returns the TLS settings of a client that accepts only nodes of `cluster`.
///
/// # Errors
/// The TLS library does not support TLS 1.3.
pub fn client_config(cluster: KeyId) -> Result<ClientConfig, Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = Arc::new(MemberOf { cluster, provider: Arc::clone(&provider) });
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Returns the SHA-256 hash of the key in a certificate. `curl` compares it if asked to (`--pinnedpubkey`).
///
/// # Errors
/// The certificate is invalid.
pub fn key_hash(certificate: &[u8]) -> Result<[u8; 32], Error> {
    let certificate = CertificateDer::from(certificate);
    let key = ParsedCertificate::try_from(&certificate)?.subject_public_key_info();
    let hash = ::aws_lc_rs::digest::digest(&::aws_lc_rs::digest::SHA256, &key);
    hash.as_ref().try_into().map_err(|_| Error::General("a SHA-256 hash has 32 bytes".to_owned()))
}

/// Accepts the certificates of nodes that belong to `cluster`. Names and dates do not matter.
#[derive(Debug)]
struct MemberOf {
    cluster: KeyId,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for MemberOf {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let key = KeyId::of(&ParsedCertificate::try_from(certificate)?.subject_public_key_info());
        let proof = certificate.windows(PROOF_MARKER.len()).position(|bytes| bytes == PROOF_MARKER);
        let proof = proof.and_then(|at| certificate.get(at + PROOF_MARKER.len()..)).unwrap_or_default();
        let proof: Vec<Statement> = rmp_serde::from_slice(proof).unwrap_or_default();
        let mut roster = Roster::new(self.cluster);
        roster.merge(proof.into_iter().filter(|statement| is_genuine(self.cluster, statement)));
        if roster.is_member(key) {
            return Ok(ServerCertVerified::assertion());
        }
        Err(Error::General(format!("this server does not belong to cluster {} of the token", self.cluster.short())))
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::TlsConnector;

    use super::*;
    use flockwork_model::id::NodeId;
    use flockwork_model::roster::Content;

    /// The key of a node, and its proof that it belongs to the cluster of `founder`.
    fn member_of(founder: &Key) -> (Key, Vec<Statement>) {
        let (_, key) = Key::random();
        let admitted = founder.sign(founder.id(), &Content::Node { key: key.id(), node: NodeId(1) }).unwrap();
        (key, vec![admitted])
    }

    async fn connect(server: &Https, cluster: KeyId) -> Result<(), String> {
        let (client, served) = tokio::io::duplex(1 << 16);
        let server = server.clone();
        let serving = tokio::spawn(async move { server.accept(served).await.map(drop) });
        let name = ServerName::try_from("any.name").unwrap();
        let connector = TlsConnector::from(Arc::new(client_config(cluster).unwrap()));
        let connected = connector.connect(name, client).await;
        let outcome = connected.map(drop).map_err(|error| error.to_string());
        // The server may see the error of the client.
        let _ = serving.await.unwrap();
        outcome
    }

    #[tokio::test]
    async fn client_accepts_only_members_of_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let ((_, founder), (_, stranger)) = (Key::random(), Key::random());
        let (key, proof) = member_of(&founder);
        let file = dir.path().join("certificate.pem");
        let names = ["10.0.0.1".to_owned(), "build.example".to_owned()];
        let server = Https::new(&key, &proof, &names, &file).unwrap();
        assert_eq!(connect(&server, founder.id()).await, Ok(()));
        let refused = connect(&server, stranger.id()).await.unwrap_err();
        assert!(refused.contains("does not belong to cluster"), "{refused}");

        let (thief, _) = member_of(&stranger);
        let impostor = Https::new(&thief, &proof, &names, &dir.path().join("other.pem")).unwrap();
        assert!(connect(&impostor, founder.id()).await.is_err(), "the proof belongs to another key");

        let before = std::fs::read(&file).unwrap();
        Https::new(&key, &proof, &names, &file).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), before, "a restart keeps the certificate");
        Https::new(&key, &proof, &names[..1], &file).unwrap();
        assert_ne!(std::fs::read(&file).unwrap(), before, "other names need another certificate");
    }

    /// Returns the serial number of the certificate in `file`, with its tag and its length.
    fn serial_number(file: &Path) -> Vec<u8> {
        let certificate = CertificateDer::from_pem_file(file).unwrap();
        // Two headers of sequences and the version come before it.
        let rest = &certificate[4 + 4 + 5..];
        assert_eq!(rest[0], 0x02, "the tag of an integer");
        rest[..2 + usize::from(rest[1])].to_vec()
    }

    #[test]
    fn certificate_of_an_earlier_layout_is_replaced_by_one_with_another_serial_number() {
        let dir = tempfile::tempdir().unwrap();
        let (key, proof) = member_of(&Key::random().1);
        let file = dir.path().join("certificate.pem");
        Https::new(&key, &proof, &[], &file).unwrap();
        let before = serial_number(&file);
        // The first line had no number up to version 0.2.0.
        let text = std::fs::read_to_string(&file).unwrap().replace(&format!("certificate {LAYOUT} "), "certificate ");
        std::fs::write(&file, text).unwrap();
        Https::new(&key, &proof, &[], &file).unwrap();
        assert_ne!(serial_number(&file), before);
    }
}
