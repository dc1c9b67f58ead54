//! TLS to a server that is no member of the mesh, and is known by the hash of its certificate alone. Dates are not
//! checked, because a small machine may have no clock that survives a power cut.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsStream};

use super::connection::socket::prepare;
use super::identity::token::der_sha256;
use super::tls::crypto_provider;
use super::{Connection, Identity, unverified_tls};

const HOST: &str = "pinned.litefs.internal";
const FRAME_BYTES_MAX: usize = 4 << 10;
/// How long sent bytes may stay unacknowledged.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a key, and a certificate that is signed by it.
pub fn self_signed() -> io::Result<Identity> {
    let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).map_err(io::Error::other)?;
    Ok(Identity { chain_pem: made.cert.pem(), key_pem: made.signing_key.serialize_pem() })
}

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
