//! Mutual TLS between machines that are about to found a cluster, and so have no certificates of their own yet.
//!
//! They trust each other because they were given the same *seed*, a file that has one certificate with its key, or the
//! same secret, from which each derives the key of the same CA.

use std::io;
use std::time::Duration;

use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::framing::frame::Connection;
use crate::identity::ca::{Ca, CaError, Identity, new_key_and_request};
use crate::identity::names;
use crate::tls::{self, Tls};
use crate::{MeshError, Purpose};

/// The name of the CA and of the certificate.
const NAME: &str = "seed";
const FRAME_BYTES_MAX: usize = 64 << 10;
/// A certificate that is made from a secret is made anew at each start, and has to outlast the process.
const FROM_SECRET_VALIDITY: Duration = Duration::from_hours(3650 * 24);

/// Where an identity comes from, which decides on the message for a peer that has another one.
#[derive(Debug, Clone, Copy, Default)]
enum Origin {
    #[default]
    Seed,
    Secret,
}

/// A certificate with its key, in PEM. The key of its CA is not kept, so nobody can renew it.
#[derive(Clone, Serialize, Deserialize)]
pub struct SharedIdentity {
    ca: String,
    certificate: String,
    key: String,
    #[serde(skip)]
    origin: Origin,
}

impl SharedIdentity {
    /// Creates the identity for a new seed.
    pub fn create(validity: Duration) -> Result<Self, CaError> {
        Self::signed_by(&Ca::create(NAME)?, validity, Origin::Seed)
    }

    /// Creates an identity that is accepted by all machines that have derived the same `key` from their secret.
    pub fn from_secret(key: &[u8; 32]) -> Result<Self, CaError> {
        Self::signed_by(&Ca::from_private_key(NAME, key)?, FROM_SECRET_VALIDITY, Origin::Secret)
    }

    fn signed_by(ca: &Ca, validity: Duration, origin: Origin) -> Result<Self, CaError> {
        let (key, request) = new_key_and_request()?;
        let (certificate, _) = ca.sign(NAME, &request, validity)?;
        Ok(Self { ca: ca.certificate_pem().to_owned(), certificate, key, origin })
    }

    pub fn tls(&self) -> Result<SharedTls, MeshError> {
        let name = names::node(NAME, NAME)?;
        let identity = Identity { chain_pem: self.certificate.clone(), key_pem: self.key.clone() };
        let tls = Tls::new(&identity, &self.ca, &name)?;
        Ok(SharedTls { tls, name: tls::server_name(name)?, origin: self.origin })
    }
}

/// Opens and accepts connections on which both sides have to show a [`SharedIdentity`]. The caller limits the time.
#[derive(Debug, Clone)]
pub struct SharedTls {
    tls: Tls,
    name: ServerName<'static>,
    origin: Origin,
}

impl SharedTls {
    pub async fn connect(&self, address: &str) -> io::Result<Connection> {
        let connector = TlsConnector::from(self.tls.client(Purpose::Rpc));
        let stream = connector.connect(self.name.clone(), TcpStream::connect(address).await?).await;
        let stream = stream.map_err(|error| explained(error, self.origin))?;
        Ok(Connection::new(TlsStream::Client(stream), FRAME_BYTES_MAX))
    }

    pub async fn accept(&self, stream: TcpStream) -> io::Result<Connection> {
        let stream = TlsAcceptor::from(self.tls.mutual_server()).accept(stream).await?;
        Ok(Connection::new(TlsStream::Server(stream), FRAME_BYTES_MAX))
    }
}

/// Replaces an error about a certificate by one that names its likely cause.
fn explained(error: io::Error, origin: Origin) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match (tls::clock_hint(&error), inner) {
        (Some(why), _) => io::Error::other(why),
        (None, Some(rustls::Error::InvalidCertificate(_))) => io::Error::other(match origin {
            Origin::Seed => "it has another seed",
            Origin::Secret => "it has another secret, cluster name or list of peers",
        }),
        _ => error,
    }
}
