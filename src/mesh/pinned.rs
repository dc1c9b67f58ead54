//! TLS with servers whose certificates no CA vouches for. There are two uses:
//!
//! - A *pinned* server is known by the hash of its self-signed certificate alone ([`PinnedServer`],
//!   [`connect_pinned`]). The witness, the tie-breaker of a two-node cluster, is one. Dates are not checked, because
//!   such a small machine may have no clock that survives a power cut.
//! - The health check of an application on this machine accepts any certificate ([`unverified_tls`]). The application's
//!   certificate is self-signed or made for its public name, so it would not pass at a local address. And an expired
//!   one should not fail the check, because restarting the application would not renew it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::connection::socket::prepare;
use super::identity::token::der_sha256;
use super::tls::crypto_provider;
use super::{Connection, Identity};

/// The name in a pinned server's certificate. TLS needs one, but nobody checks it.
const HOST: &str = "pinned.litefs.internal";
/// The size of the longest message on a pinned [`Connection`], which carries length-prefixed frames.
const FRAME_BYTES_MAX: usize = 4 << 10;
/// How long sent bytes may stay unacknowledged (`TCP_USER_TIMEOUT`). [`prepare`] sets it, with the other TCP options.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a key, and a certificate that is signed by it.
pub fn self_signed() -> io::Result<Identity> {
    let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).map_err(io::Error::other)?;
    Ok(Identity { chain_pem: made.cert.pem(), key_pem: made.signing_key.serialize_pem() })
}

/// The server's side of TLS with a certificate that clients know by its hash. Clients are not authenticated.
#[derive(Clone)]
pub struct PinnedServer(TlsAcceptor);

impl PinnedServer {
    pub fn new(identity: &Identity) -> io::Result<Self> {
        let certificate = CertificateDer::from_pem_slice(identity.chain_pem.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes());
        let chain = vec![certificate.map_err(io::Error::other)?];
        let key = key.map_err(io::Error::other)?;
        let builder = ServerConfig::builder_with_provider(crypto_provider());
        let builder =
            builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
        let config = builder.with_no_client_auth().with_single_cert(chain, key);
        Ok(Self(TlsAcceptor::from(Arc::new(config.map_err(io::Error::other)?))))
    }

    /// Makes the handshake on an incoming connection.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Connection> {
        prepare(&stream, USER_TIMEOUT)?;
        Ok(Connection::new(TlsStream::Server(self.0.accept(stream).await?), FRAME_BYTES_MAX))
    }
}

/// Makes the handshake as a client. Returns `None` if the server has another certificate than the one with this hash.
pub async fn connect_pinned(stream: TcpStream, sha256: [u8; 32]) -> io::Result<Option<Connection>> {
    prepare(&stream, USER_TIMEOUT)?;
    // The handshake proves that the server has the key of the certificate that it shows.
    let stream = unverified_tls(stream, HOST).await?;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let is_pinned = shown.is_some_and(|certificate| der_sha256(certificate) == sha256);
    Ok(is_pinned.then(|| Connection::new(TlsStream::Client(stream), FRAME_BYTES_MAX)))
}

/// A verifier that accepts any certificate, but still checks that the server has its key.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// Makes the handshake as a client, and accepts any certificate. `host` is a name or an address, as in a URL.
pub async fn unverified_tls(
    stream: TcpStream,
    host: &str,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let provider = crypto_provider();
    let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    TlsConnector::from(Arc::new(config)).connect(name.map_err(io::Error::other)?, stream).await
}
