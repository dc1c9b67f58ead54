//! A TLS client without the mesh, whose handshake the tests control.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;

pub(super) struct Raw<'a> {
    /// The CA by which the server is verified.
    pub(super) ca: &'a Ca,
    pub(super) identity: Option<Identity>,
    pub(super) alpn: &'a [u8],
    pub(super) version: &'static SupportedProtocolVersion,
}

impl Raw<'_> {
    /// Connects to node 2. The handshake may succeed here before the server has checked the client's certificate.
    pub(super) async fn connect(&self, address: &str) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_slice(self.ca.certificate_pem().as_bytes());
        roots.add(ca.expect("PEM")).expect("a CA");
        let builder = ClientConfig::builder_with_provider(crate::tls::crypto_provider())
            .with_protocol_versions(&[self.version])
            .expect("a version")
            .with_root_certificates(roots);
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let chain = CertificateDer::from_pem_slice(identity.chain_pem.as_bytes());
                let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes());
                builder
                    .with_client_auth_cert(vec![chain.expect("PEM")], key.expect("PEM"))
                    .expect("a pair")
            }
        };
        if !self.alpn.is_empty() {
            config.alpn_protocols = vec![self.alpn.to_vec()];
        }
        let name = ServerName::try_from(format!("node2.{}.litefs.internal", self.ca.cluster()));
        let stream = TcpStream::connect(address).await?;
        TlsConnector::from(Arc::new(config)).connect(name.expect("a name"), stream).await
    }

    /// Connects and sends the hello. Returns the verdict in the answer.
    pub(super) async fn hello(&self, address: &str) -> std::io::Result<(TlsStream<TcpStream>, u8)> {
        self.hello_of_length(address, 37).await
    }

    /// The hello of release 0.4.0 has 33 bytes, and that of 0.3.0 has 25.
    pub(super) async fn hello_of_length(
        &self,
        address: &str,
        len: u8,
    ) -> std::io::Result<(TlsStream<TcpStream>, u8)> {
        let mut stream = self.connect(address).await?;
        let process = greeting::Process::own(7);
        let hello =
            greeting::Hello { from: NodeId(1), to: NodeId(2), members_index: None, process };
        stream.write_all(&[&[0, 0, 0, len], &hello.encode()[..len.into()]].concat()).await?;
        let mut answer = [0; 19];
        stream.read_exact(&mut answer).await?;
        assert_eq!(answer[..5], [0, 0, 0, 15, 1]);
        Ok((stream, answer[5]))
    }
}

/// A valid client with the certificate of node 1.
pub(super) fn good(ca: &Ca, purpose: Purpose) -> Raw<'_> {
    Raw {
        ca,
        identity: Some(ca.issue("node1").expect("an identity")),
        alpn: purpose.alpn(),
        version: &rustls::version::TLS13,
    }
}
