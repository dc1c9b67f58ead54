//! Both sides of a join: the request of the new node, and the listener that answers it.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::messages::{JoinAnswer, JoinHandler, JoinRequest, decode, decode_request, encode};
use crate::framing::frame::Connection;
use crate::identity::names;
use crate::identity::token::{JoinToken, der_sha256};
use crate::purpose::JOIN_ALPN;
use crate::tls;
use litefs_py_base::member_address::check_address;

/// The longest request and answer, in bytes.
pub const MESSAGE_MAX: usize = 256 << 10;
/// Each side waits this long for the request and its answer together.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a new node got no answer.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("cannot reach {address}: {why}")]
    Unreachable { address: String, why: String },
    #[error(
        "{address} is not a node of the cluster that the token is for: {why}; nothing was sent to it"
    )]
    Stranger { address: String, why: String },
    #[error("the node at {address} did not answer: {why}; run the same command again")]
    Broken { address: String, why: String },
}

/// Asks the node at `address` to let this one join.
///
/// # Errors
/// The node could not be asked, or did not answer.
pub async fn ask_to_join(
    address: &str,
    token: &JoinToken,
    request: &JoinRequest,
) -> Result<JoinAnswer, JoinError> {
    let unreachable = |why: String| JoinError::Unreachable { address: address.into(), why };
    check_address(address).map_err(|error| unreachable(error.to_string()))?;
    let stream = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(unreachable(error.to_string())),
        Err(_) => return Err(unreachable("no answer".into())),
    };
    let stranger = |why: String| JoinError::Stranger { address: address.into(), why };
    let settings = client(token.ca_sha256).map_err(|error| stranger(error.to_string()))?;
    // The name of the other node is not known yet. `VerifyByHash` takes it from the certificate.
    let name = ServerName::try_from("joining.litefs.internal")
        .map_err(|error| stranger(error.to_string()))?;
    let handshake = TlsConnector::from(settings).connect(name, stream);
    let stream = match timeout(CONNECT_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            return Err(match tls::wrong_clock(&error) {
                Some(why) => unreachable(why.to_owned()),
                None => stranger(message_of(&error)),
            });
        }
        Err(_) => return Err(stranger("the handshake took too long".into())),
    };
    if stream.get_ref().1.alpn_protocol() != Some(JOIN_ALPN) {
        return Err(stranger("it does not know this protocol".into()));
    }
    let broken = |why: String| JoinError::Broken { address: address.into(), why };
    let answer = async {
        let mut connection = Connection::new(TlsStream::Client(stream), MESSAGE_MAX);
        connection.sender.send(encode(request)).await.map_err(|e| broken(e.to_string()))?;
        let answer = connection.receiver.recv().await.map_err(|e| broken(e.to_string()))?;
        let answer = answer.ok_or_else(|| broken("it closed the connection".into()))?;
        decode(&answer).ok_or_else(|| broken("its answer cannot be read".into()))
    };
    timeout(ANSWER_TIMEOUT, answer).await.map_err(|_| broken("no answer in time".into()))?
}

/// Answers a new node, after the handshake.
pub async fn serve(
    mut connection: Connection,
    release: Result<(), crate::Outdated>,
    handler: Arc<dyn JoinHandler>,
) {
    let answered = timeout(ANSWER_TIMEOUT, async {
        let request = connection.receiver.recv().await.ok().flatten()?;
        let answer = match (decode_request(&request), release) {
            (_, Err(why)) => JoinAnswer::Refused(format!("the new node {why}")),
            (Some(request), Ok(())) => handler.join(request).await,
            (None, Ok(())) => JoinAnswer::Refused(
                "the request cannot be read; the new node may run another version".into(),
            ),
        };
        connection.sender.send(encode(&answer)).await.ok()?;
        connection.sender.close().await.ok()
    });
    if !matches!(answered.await, Ok(Some(()))) {
        tracing::debug!("a new node got no answer to its request to join");
    }
}

fn client(ca_sha256: [u8; 32]) -> Result<Arc<ClientConfig>, rustls::Error> {
    let provider = tls::crypto_provider();
    let verifier = VerifyByHash { ca_sha256, provider: Arc::clone(&provider) };
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    client.alpn_protocols = vec![JOIN_ALPN.to_vec(), crate::purpose::version_alpn()];
    Ok(Arc::new(client))
}

/// The message of a [`NotTheCluster`], without the "unexpected error" that rustls would put before it.
fn message_of(error: &std::io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::General(why)) => why.clone(),
        _ => error.to_string(),
    }
}

/// Why a listener does not belong to the cluster of the token.
struct NotTheCluster(rustls::Error);

impl From<String> for NotTheCluster {
    fn from(why: String) -> Self {
        Self(rustls::Error::General(why))
    }
}

impl From<&str> for NotTheCluster {
    fn from(why: &str) -> Self {
        why.to_owned().into()
    }
}

/// Accepts a listener that shows the CA certificate with this hash, and a certificate of that CA.
#[derive(Debug)]
struct VerifyByHash {
    ca_sha256: [u8; 32],
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl VerifyByHash {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), NotTheCluster> {
        let root = others.iter().find(|other| der_sha256(other) == self.ca_sha256);
        let root = root.ok_or(
            "it does not present the CA of the token (if the CA was rotated since, create a new token; \
             otherwise it is another cluster)",
        )?;
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned()).map_err(|error| error.to_string())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::clone(&self.provider),
        );
        let verifier = verifier.build().map_err(|error| error.to_string())?;
        let (_, parsed) = X509Certificate::from_der(leaf).map_err(|error| error.to_string())?;
        let own = names::of_certificate(&parsed).ok_or("its certificate has no single DNS name")?;
        let name = tls::server_name(own.to_owned()).map_err(|error| error.to_string())?;
        let verified = verifier.verify_server_cert(leaf, &[], &name, &[], now);
        // The error stays as it is: the caller tells a wrong clock from another cluster by it.
        verified.map(drop).map_err(NotTheCluster)
    }
}

impl ServerCertVerifier for VerifyByHash {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(leaf, others, now).map_err(|NotTheCluster(why)| why)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
