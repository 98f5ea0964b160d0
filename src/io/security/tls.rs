//! Encrypts the connections between nodes with TLS 1.3.
//!
//! - Both ends prove that they have a private key. They send the plain public keys (RFC 7250), because no authority
//!   issues certificates here.
//! - TLS accepts every key. The handshake of the transport then asks the [roster](flockwork_model::roster) whether the key
//!   belongs to the cluster, because only there a refusal can have a reason.
//! - Connections are never resumed, so each of them is checked anew.
//!
//! Only this file and `https.rs` use the TLS library.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::keys::{Key, KeyError};
use flockwork_model::id::KeyId;

/// The first byte of every TLS connection. No HTTP request begins with it, and a plain connection between nodes
/// begins with the length of a short frame, so with 0.
pub const FIRST_TLS_BYTE: u8 = 0x16;

/// The label for keys that are derived from a connection (RFC 8446, section 7.5).
const EXPORT_LABEL: &[u8] = b"EXPORTER-flockwork-datagram-1";

/// The bytes that each end derives for one direction of the datagrams.
pub(crate) type ExportedKey = [u8; 40];

/// The TLS settings of a node, for connections in both directions.
#[derive(Clone)]
pub(crate) struct Tls {
    caller: TlsConnector,
    called: TlsAcceptor,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

/// An encrypted connection after the TLS handshake.
pub(crate) struct Encrypted {
    pub(crate) stream: TlsStream<TcpStream>,
    /// The key of the other end.
    pub(crate) key: KeyId,
    /// For datagrams of the end that has called, and of the end that was called.
    pub(crate) datagram_keys: [ExportedKey; 2],
}

impl Tls {
    pub(crate) fn new(key: &Key) -> Result<Self, KeyError> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let private = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.to_pkcs8()?));
        let signing_key = aws_lc_rs::sign::any_ecdsa_type(&private).map_err(|_| KeyError)?;
        let own = Arc::new(CertifiedKey::new(vec![CertificateDer::from(key.public().to_vec())], signing_key));
        let any_key = Arc::new(AnyKey(provider.signature_verification_algorithms));
        Ok(Self {
            caller: TlsConnector::from(Arc::new(caller_config(&provider, &any_key, &own)?)),
            called: TlsAcceptor::from(Arc::new(called_config(&provider, &any_key, &own)?)),
        })
    }

    /// Does the TLS handshake with a node that this one has called.
    pub(crate) async fn call(&self, stream: TcpStream) -> io::Result<Encrypted> {
        // The name is not sent, and no end checks it.
        let name = ServerName::try_from("flockwork").map_err(io::Error::other)?;
        Encrypted::new(self.caller.connect(name, stream).await?.into())
    }

    /// Does the TLS handshake with a node that has called.
    pub(crate) async fn answer(&self, stream: TcpStream) -> io::Result<Encrypted> {
        Encrypted::new(self.called.accept(stream).await?.into())
    }
}

fn caller_config(
    provider: &Arc<CryptoProvider>,
    any_key: &Arc<AnyKey>,
    own: &Arc<CertifiedKey>,
) -> Result<ClientConfig, KeyError> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider));
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(|_| KeyError)?;
    let verifier: Arc<AnyKey> = Arc::clone(any_key);
    let own = Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(own)));
    let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_client_cert_resolver(own);
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(config)
}

fn called_config(
    provider: &Arc<CryptoProvider>,
    any_key: &Arc<AnyKey>,
    own: &Arc<CertifiedKey>,
) -> Result<ServerConfig, KeyError> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider));
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(|_| KeyError)?;
    let verifier: Arc<AnyKey> = Arc::clone(any_key);
    let own = Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(own)));
    let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(own);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

impl Encrypted {
    fn new(stream: TlsStream<TcpStream>) -> io::Result<Self> {
        let (_, connection) = stream.get_ref();
        let key = connection.peer_certificates().and_then(<[_]>::first);
        let key = key.ok_or_else(|| io::Error::other("the node has sent no key"))?;
        let export = |context: &[u8]| {
            let exported = match &stream {
                TlsStream::Client(client) => {
                    client.get_ref().1.export_keying_material([0; 40], EXPORT_LABEL, Some(context))
                }
                TlsStream::Server(server) => {
                    server.get_ref().1.export_keying_material([0; 40], EXPORT_LABEL, Some(context))
                }
            };
            exported.map_err(io::Error::other)
        };
        Ok(Self { key: KeyId::of(key), datagram_keys: [export(b"caller")?, export(b"called")?], stream })
    }
}

/// Checks only that the other end has the private key of the public key that it sends.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

impl AnyKey {
    fn check(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &SubjectPublicKeyInfoDer::from(key.as_ref()), signature, &self.0)
    }
}

/// The keys of this project are all of this kind.
pub(super) const SCHEMES: [SignatureScheme; 1] = [SignatureScheme::ECDSA_NISTP256_SHA256];

/// The library calls these functions for TLS 1.2 only, which is disabled.
pub(super) fn no_tls12() -> Error {
    Error::General("TLS 1.2 is not supported".to_owned())
}

/// The functions that both traits below demand.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _key: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(no_tls12())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.check(message, key, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            SCHEMES.to_vec()
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}
