//! Builds the rustls settings for the connections between nodes: only TLS 1.3, certificates of the cluster's CA on both
//! sides, and no session resumption. The cryptography is `ring`'s.
//!
//! A certificate's only DNS name is `<node>.<cluster>.litefs.internal`. The ALPN name of a connection says what it is
//! for, its [`Purpose`]. The one exception to mutual TLS is a new node that asks to join, which has no certificate yet.
//! The mesh builds a [`Tls`] at its start, and again whenever the node's certificate or the trusted CAs change.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientHello, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::MeshError;
use crate::identity::ca::Identity;
use crate::identity::names;
use crate::purpose::{JOIN_ALPN, Purpose};

/// The settings for incoming and outgoing connections.
#[derive(Debug, Clone)]
pub struct Tls {
    /// The server's settings for members.
    server: Arc<ServerConfig>,
    /// The server's settings for joining nodes, which show no certificate.
    joins: Arc<ServerConfig>,
    // The client's settings for each purpose, which differ only in their ALPN name.
    rpc: Arc<ClientConfig>,
    raft: Arc<ClientConfig>,
    bulk: Arc<ClientConfig>,
    litefs: Arc<ClientConfig>,
    application: Arc<ClientConfig>,
    blocks: Arc<ClientConfig>,
}

fn invalid(what: &str, error: impl std::fmt::Display) -> MeshError {
    MeshError::Identity { reason: format!("{what}: {error}") }
}

/// Returns the program's only implementation of cryptography, which all its other uses of TLS share.
#[expect(deprecated, reason = "the other one, aws-lc, needs cmake to build")]
pub fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

impl Tls {
    /// Builds the settings from this node's certificate and key, and the trusted CAs. It also checks that the other
    /// nodes will accept the certificate: it must be signed by such a CA, for the DNS name `own_name`. Its dates are not
    /// checked, because a machine may start with a wrong clock and correct it a minute later.
    pub fn new(identity: &Identity, ca_pem: &str, own_name: &str) -> Result<Tls, MeshError> {
        let provider = crypto_provider();
        let chain = certificates(&identity.chain_pem, "the node's certificate")?;
        let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes())
            .map_err(|e| invalid("the node's key", e))?;
        let trusted = certificates(ca_pem, "the CA's certificate")?;
        let mut roots = RootCertStore::empty();
        for certificate in trusted.clone() {
            roots.add(certificate).map_err(|e| invalid("the CA's certificate", e))?;
        }
        let roots = Arc::new(roots);

        // `servers` and `clients` verify the certificate of the other side, when it is a server and when it is a client.
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|e| invalid("the CA's certificate", e))?;
        check_own_certificate(&chain, own_name, servers.as_ref())?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .build()
            .map_err(|e| invalid("the CA's certificate", e))?;

        let tls13 = [&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&tls13)
            .map_err(|e| invalid("TLS 1.3", e))?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|e| invalid("certificate and key", e))?;
        server.alpn_protocols = Purpose::ALL.map(|p| p.alpn().to_vec()).to_vec();
        // Without resumption, each connection has to show a valid certificate.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        // A joining node knows only the hash of the CA's certificate, so that certificate is appended to the chain.
        let mut joins = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&tls13)
            .map_err(|e| invalid("TLS 1.3", e))?
            .with_no_client_auth()
            .with_single_cert([chain.clone(), trusted].concat(), key.clone_key())
            .map_err(|e| invalid("certificate and key", e))?;
        joins.alpn_protocols = vec![JOIN_ALPN.to_vec()];
        joins.session_storage = Arc::new(NoServerSessionStorage {});
        joins.send_tls13_tickets = 0;

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&tls13)
            .map_err(|e| invalid("TLS 1.3", e))?
            .with_webpki_verifier(servers)
            .with_client_auth_cert(chain, key)
            .map_err(|e| invalid("certificate and key", e))?;
        client.resumption = Resumption::disabled();
        let client_for = |purpose: Purpose| {
            let mut client = client.clone();
            client.alpn_protocols = vec![purpose.alpn().to_vec()];
            Arc::new(client)
        };
        Ok(Tls {
            server: Arc::new(server),
            joins: Arc::new(joins),
            rpc: client_for(Purpose::Rpc),
            raft: client_for(Purpose::Raft),
            bulk: client_for(Purpose::Bulk),
            litefs: client_for(Purpose::Litefs),
            application: client_for(Purpose::Application),
            blocks: client_for(Purpose::Blocks),
        })
    }

    /// Chooses the settings for an incoming connection by the ALPN names that it offers.
    pub fn server(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let is_joining =
            hello.alpn().is_some_and(|mut offered| offered.any(|name| name == JOIN_ALPN));
        if is_joining { self.joins.clone() } else { self.server.clone() }
    }

    /// The settings for incoming connections that always have to show a certificate.
    pub fn mutual_server(&self) -> Arc<ServerConfig> {
        self.server.clone()
    }

    /// The settings for an outgoing connection.
    pub fn client(&self, purpose: Purpose) -> Arc<ClientConfig> {
        match purpose {
            Purpose::Rpc => self.rpc.clone(),
            Purpose::Raft => self.raft.clone(),
            Purpose::Bulk => self.bulk.clone(),
            Purpose::Litefs => self.litefs.clone(),
            Purpose::Application => self.application.clone(),
            Purpose::Blocks => self.blocks.clone(),
        }
    }
}

/// Whether this CA signed the certificate for this node of this cluster. Ignores the dates.
pub fn is_signed_by(chain_pem: &str, ca_pem: &str, node: &str, cluster: &str) -> bool {
    let check = || {
        let own_name = names::node(node, cluster)?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates(ca_pem, "the CA's certificate")? {
            roots.add(certificate).map_err(|e| invalid("the CA's certificate", e))?;
        }
        let provider = crypto_provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|e| invalid("the CA's certificate", e))?;
        let chain = certificates(chain_pem, "the node's certificate")?;
        check_own_certificate(&chain, &own_name, verifier.as_ref())
    };
    check().is_ok()
}

/// If the dates of a certificate caused the error, replaces it by one that points to the clock.
pub fn with_clock_hint(error: std::io::Error) -> std::io::Error {
    match clock_hint(&error) {
        Some(why) => std::io::Error::new(error.kind(), why),
        None => error,
    }
}

/// Returns an explanation if the handshake failed because of the dates of a certificate, on either side. The other side
/// reports that with its own alert (RFC 8446, 6.2).
pub fn clock_hint(error: &std::io::Error) -> Option<&'static str> {
    use rustls::CertificateError as E;
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(
            E::Expired | E::ExpiredContext { .. } | E::NotValidYet | E::NotValidYetContext { .. },
        ) => Some(
            "by this machine's clock, its certificate has expired or is not valid yet: compare the clocks \
             (date), and set them (NTP)",
        ),
        rustls::Error::AlertReceived(rustls::AlertDescription::CertificateExpired) => Some(
            "by the other machine's clock, this node's certificate has expired or is not valid yet: \
             compare the clocks (date), and set them (NTP)",
        ),
        _ => None,
    }
}

/// Returns the DNS name in the certificate of the other side, if it has exactly one.
pub fn dns_name(chain: Option<&[CertificateDer<'_>]>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(chain?.first()?).ok()?;
    names::dns_name_in(&certificate).map(str::to_owned)
}

/// Converts a DNS name into the type that rustls expects.
pub fn server_name(dns_name: String) -> Result<ServerName<'static>, MeshError> {
    ServerName::try_from(dns_name).map_err(|e| invalid("the name", e))
}

/// Parses the certificates in a PEM text, of which there must be at least one. `what` names the text in errors.
fn certificates(pem: &str, what: &str) -> Result<Vec<CertificateDer<'static>>, MeshError> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|e| invalid(what, e))?;
    if found.is_empty() {
        return Err(invalid(what, "no certificate in it"));
    }
    Ok(found)
}

/// Checks that a chain is for the DNS name `own_name`, and that `verifier` accepts it. The chain is verified as of the
/// start of its validity, so that this machine's clock does not matter.
fn check_own_certificate(
    chain: &[CertificateDer<'static>],
    own_name: &str,
    verifier: &dyn ServerCertVerifier,
) -> Result<(), MeshError> {
    let what = "the node's certificate";
    let (leaf, intermediates) = chain.split_first().ok_or_else(|| invalid(what, "is missing"))?;
    let (_, parsed) = X509Certificate::from_der(leaf).map_err(|e| invalid(what, e))?;
    let certified_name = names::dns_name_in(&parsed).unwrap_or("no single DNS name");
    if !certified_name.eq_ignore_ascii_case(own_name) {
        return Err(invalid(what, format!("it is for {certified_name}, this node is {own_name}")));
    }
    let seconds = u64::try_from(parsed.validity().not_before.timestamp()).unwrap_or(0);
    let valid_from = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    verifier
        .verify_server_cert(
            leaf,
            intermediates,
            &server_name(own_name.to_owned())?,
            &[],
            valid_from,
        )
        .map_err(|e| invalid(what, format!("not of this cluster's CA: {e}")))?;
    Ok(())
}
