//! How a new node joins the cluster: one request and one answer, over a TLS connection in which only the member shows a
//! certificate.
//!
//! The operator gives the new node a [`JoinToken`], which has the hash of the cluster's CA certificate and a one-time
//! secret.
//!
//! 1. The new node calls [`ask_to_join`]. It checks the member's certificate against that hash ([`VerifyByHash`])
//!    before it sends anything.
//! 2. It sends a [`JoinRequest`] with the secret and a certificate signing request, so its private key never leaves it.
//! 3. The member's listener calls [`serve`], whose [`JoinHandler`] admits any node that has the secret of a valid
//!    token. The [`JoinAnswer`] then has the node's id, its certificate and the list of members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::framing::frame::Connection;
use crate::identity::names;
use crate::identity::token::{JoinToken, der_sha256};
use crate::purpose::JOIN_ALPN;
use crate::tls;
use litefs_py_base::member_address::check_address;
use litefs_py_base::{EngineKind, NodeId};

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
    /// The other side has not proved that it belongs to the token's cluster.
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

    // Make the TLS handshake, which checks that the other side belongs to the token's cluster.
    let stranger = |why: String| JoinError::Stranger { address: address.into(), why };
    let settings = client(token.ca_sha256).map_err(|error| stranger(error.to_string()))?;
    // rustls needs a server name, but the member's is not known yet. So this is a placeholder, which `VerifyByHash`
    // ignores.
    let name = ServerName::try_from("joining.litefs.internal")
        .map_err(|error| stranger(error.to_string()))?;
    let handshake = TlsConnector::from(settings).connect(name, stream);
    let stream = match timeout(CONNECT_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            // A certificate that fails only by its dates points to a wrong clock, and not to another cluster.
            return Err(match tls::clock_hint(&error) {
                Some(why) => unreachable(why.to_owned()),
                None => stranger(message_of(&error)),
            });
        }
        Err(_) => return Err(stranger("the handshake took too long".into())),
    };
    if stream.get_ref().1.alpn_protocol() != Some(JOIN_ALPN) {
        return Err(stranger("it does not know this protocol".into()));
    }

    // Only now is the request with the secret sent.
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

/// Answers the request of a new node, after the TLS handshake. `release` says whether that node's program is recent
/// enough.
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

/// The TLS settings of a new node, which trusts only the CA with this hash.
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

/// Returns the message of a failed handshake, without the "unexpected error" that rustls puts before that of a
/// [`NotTheCluster`].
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

/// A certificate verifier that accepts a server which presents the CA certificate with this hash, and a certificate
/// signed by it.
#[derive(Debug)]
struct VerifyByHash {
    ca_sha256: [u8; 32],
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl VerifyByHash {
    /// Finds the token's CA among the `others` that the server has sent, and verifies the server's own certificate, the
    /// `leaf`, with that CA as the only root.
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
        // Any member will do, so the certificate is verified for whatever name it has.
        let dns_name =
            names::dns_name_in(&parsed).ok_or("its certificate has no single DNS name")?;
        let name = tls::server_name(dns_name.to_owned()).map_err(|error| error.to_string())?;
        let verified = verifier.verify_server_cert(leaf, &[], &name, &[], now);
        // Pass rustls's error on unchanged: the caller tells a wrong clock from another cluster by it.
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

/// A warning is given if the clocks of two nodes differ by more than this many milliseconds.
pub const CLOCK_SKEW_WARNING_MS: u64 = 10_000;
/// The first byte of the request and of the answer.
const MESSAGE_VERSION: u8 = 1;

/// Decides whether a new node may join.
pub trait JoinHandler: Send + Sync + 'static {
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinAnswer>;
}

/// The handler of a node that does not accept joins.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoJoins;

impl JoinHandler for NoJoins {
    fn join(&self, _request: JoinRequest) -> BoxFuture<'_, JoinAnswer> {
        Box::pin(std::future::ready(JoinAnswer::Retry(
            "this node does not let new nodes join".into(),
        )))
    }
}

/// The request of a new node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token_id: String,
    pub secret: [u8; 16],
    pub name: String,
    /// The `host:port` at which the other nodes will connect to it.
    pub address: String,
    /// A certificate signing request in PEM (RFC 2986). Only its key is used.
    pub request_pem: String,
    /// The new node's clock, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The replication engine that it will run, the built-in one or LiteFS. It is `None` in the first request, and is
    /// set when the node asks again after [`JoinAnswer::Engine`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineKind>,
}

/// The answer to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// A placeholder. Postcard encodes a variant by its position, and the previous release expects the others at theirs.
    Unused(NoValue),
    /// The token, the name or the address is not accepted.
    Refused(String),
    /// The cluster has no leader or no quorum, so the new node should retry.
    #[serde(rename = "Later")]
    Retry(String),
    /// The node is a member now.
    Admitted(Box<Admission>),
    /// The cluster uses this replication engine. The node is admitted when it asks again with that one.
    Engine(EngineKind),
}

/// An uninhabited type, for a variant that only keeps its position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoValue {}

/// Everything that a new node needs to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub cluster: String,
    pub node: NodeId,
    /// The new node's certificate, PEM.
    pub chain_pem: String,
    /// The CA certificates that it must trust, PEM.
    pub ca_pem: String,
    /// The members, including the new one.
    pub members: Vec<Member>,
    /// The clock of the node that decided, in milliseconds since 1970.
    pub unix_ms: u64,
}

/// A member, as a new node is told of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    pub address: String,
}

/// Encodes a request or an answer as the version byte and postcard.
pub fn encode<T: Serialize>(message: &T) -> Bytes {
    // This cannot fail, because it writes to memory. The receiver would refuse an incomplete
    // message.
    postcard::serialize_with_flavor(message, vec![MESSAGE_VERSION]).unwrap_or_default().into()
}

/// Decodes a request. The last field, `engine`, is left out if it is `None`, and by releases that do not have it. Postcard
/// has no optional fields, so the byte of `None` is appended then.
pub fn decode_request(bytes: &[u8]) -> Option<JoinRequest> {
    decode(bytes).or_else(|| decode(&[bytes, &[0]].concat()))
}

/// Decodes a request or an answer. Returns `None` if it has another version, or is malformed.
pub fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    let (message, rest) = postcard::take_from_bytes(body).ok()?;
    (*version == MESSAGE_VERSION && rest.is_empty()).then_some(message)
}
