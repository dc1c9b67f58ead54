//! Checks whether the instance is ready for clients.

use std::io;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use http_body_util::Empty;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const PORT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct HealthUrl {
    /// `host:port`.
    address: String,
    uri: Uri,
}

#[derive(Debug, thiserror::Error)]
#[error("write a URL such as http://127.0.0.1:3001/healthz; https is not supported")]
pub struct BadUrl;

impl FromStr for HealthUrl {
    type Err = BadUrl;

    fn from_str(text: &str) -> Result<Self, BadUrl> {
        let uri: Uri = text.parse().map_err(|_| BadUrl)?;
        let host = uri.host().filter(|_| uri.scheme_str() == Some("http")).ok_or(BadUrl)?;
        Ok(Self { address: format!("{host}:{}", uri.port_u16().unwrap_or(80)), uri })
    }
}

/// The first line of a connection in version 1 of the PROXY protocol (`haproxy/doc/proxy-protocol.txt`, 2.1).
pub fn proxy_header(client: SocketAddr, server: SocketAddr) -> String {
    let (from, to) = (client.ip().to_canonical(), server.ip().to_canonical());
    let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {family} {from} {to} {} {}\r\n", client.port(), server.port())
}

pub async fn is_listened_on(address: SocketAddr) -> bool {
    matches!(tokio::time::timeout(PORT_CHECK_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}

pub struct Health<'a> {
    pub url: Option<&'a HealthUrl>,
    /// Without a URL, the instance is healthy if it accepts a connection here.
    pub to: Option<SocketAddr>,
    /// Connections to `to` begin with a header.
    pub proxy_protocol: bool,
}

impl Health<'_> {
    pub async fn check(&self) -> io::Result<()> {
        let late = |_| io::Error::other(format!("no answer within {CHECK_TIMEOUT:?}"));
        tokio::time::timeout(CHECK_TIMEOUT, self.ask()).await.map_err(late)?
    }

    async fn ask(&self) -> io::Result<()> {
        let mut stream = match (self.url, self.to) {
            (Some(url), _) => TcpStream::connect(&url.address).await?,
            (None, Some(to)) => TcpStream::connect(to).await?,
            (None, None) => return Ok(()),
        };
        let server = stream.peer_addr()?;
        if self.proxy_protocol && self.to.is_some_and(|to| to.port() == server.port()) {
            stream.write_all(proxy_header(stream.local_addr()?, server).as_bytes()).await?;
        }
        let Some(HealthUrl { address, uri }) = self.url else { return Ok(()) };
        let request = Request::get(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, address)
            .header(USER_AGENT, "litefs-py")
            .header(CONNECTION, "close")
            .body(Empty::<&[u8]>::new())
            .map_err(io::Error::other)?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            let (head, mut body) = response.into_parts();
            // The application would log a broken connection.
            while let Some(Ok(_)) = http_body_util::BodyExt::frame(&mut body).await {}
            Ok::<_, io::Error>(head.status)
        };
        let status = tokio::join!(exchange, connection).0?;
        if status.is_success() || status.is_redirection() {
            return Ok(());
        }
        Err(io::Error::other(format!("{uri} answered {status}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_names_an_ipv4_client_of_a_dual_stack_port_as_ipv4() {
        let header = |client: &str, server: &str| {
            proxy_header(client.parse().unwrap(), server.parse().unwrap())
        };
        assert_eq!(
            header("[::ffff:10.0.0.7]:5000", "[::ffff:10.0.0.1]:80"),
            "PROXY TCP4 10.0.0.7 10.0.0.1 5000 80\r\n"
        );
        assert_eq!(
            header("[fd00::7]:5000", "[fd00::1]:80"),
            "PROXY TCP6 fd00::7 fd00::1 5000 80\r\n"
        );
    }
}
