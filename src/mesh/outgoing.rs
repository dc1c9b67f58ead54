//! Configures the blocking HTTP client (ureq) for services outside the cluster: S3, webhooks and notifications. All of
//! them get the same trusted CAs and the same handling of the proxy variables.

use std::net::IpAddr;

use rustls::AlertDescription;
use ureq::config::ConfigBuilder;
use ureq::http::Uri;
use ureq::tls::{RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::{Agent, Proxy};

use super::tls::crypto_provider;

/// Returns the client settings for requests to this URL. Redirects are not followed, and error statuses are ordinary responses. The
/// system's CAs are trusted, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name
/// (`rustls_native_certs::load_native_certs`).
pub fn agent_for(url: &str) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::PlatformVerifier)
        .unversioned_rustls_crypto_provider(crypto_provider());
    let proxy = proxy_for(url, |name| std::env::var(name).ok());
    Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(proxy.and_then(|proxy| Proxy::new(&proxy).ok()))
        .tls_config(tls.build())
}

/// Returns advice to append to the message of a failed request, if a certificate is the cause, and otherwise an empty
/// string.
pub fn certificate_advice(error: &ureq::Error) -> &'static str {
    if is_about_a_certificate(error) {
        "; install ca-certificates, or name the file of a private CA in SSL_CERT_FILE"
    } else {
        ""
    }
}

fn is_about_a_certificate(error: &ureq::Error) -> bool {
    let tls_error = match error {
        // The system has no CAs (`Verifier::new` in rustls-platform-verifier).
        ureq::Error::Rustls(rustls::Error::General(_)) => return true,
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => error.get_ref().and_then(|cause| cause.downcast_ref()),
        _ => None,
    };
    matches!(
        tls_error,
        Some(
            rustls::Error::InvalidCertificate(_)
                | rustls::Error::InvalidCertRevocationList(_)
                | rustls::Error::NoCertificatesPresented
                | rustls::Error::AlertReceived(
                    AlertDescription::BadCertificate
                        | AlertDescription::CertificateExpired
                        | AlertDescription::CertificateRequired
                        | AlertDescription::CertificateRevoked
                        | AlertDescription::CertificateUnknown
                        | AlertDescription::UnsupportedCertificate
                )
        )
    )
}

/// Finds the proxy that the environment names for a URL, honouring `no_proxy`. Loopback addresses never get one. ureq
/// itself would send all requests to the first proxy that it finds, whatever their scheme (`Proxy::try_from_env`).
fn proxy_for(url: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let host = uri.host()?.trim_matches(['[', ']']).to_ascii_lowercase();
    let value = |name: &str| {
        let names = [name.to_owned(), name.to_ascii_uppercase()];
        names.iter().find_map(|name| variable(name).filter(|value| !value.is_empty()))
    };
    let covers = |entry: &str| {
        let domain = entry.trim().trim_start_matches(['*', '.']).to_ascii_lowercase();
        entry.trim() == "*" || host == domain || host.ends_with(&format!(".{domain}"))
    };
    let is_loopback =
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    if is_loopback || value("no_proxy").is_some_and(|list| list.split(',').any(covers)) {
        return None;
    }
    value(&format!("{}_proxy", uri.scheme_str()?)).or_else(|| value("all_proxy"))
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::net::TcpListener;

    use super::*;
    use crate::{PinnedServer, self_signed};

    #[tokio::test]
    async fn a_server_with_an_unknown_certificate_gets_the_advice() {
        let server = PinnedServer::new(&self_signed().unwrap()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { server.accept(listener.accept().await?.0).await });
        let request = move || agent_for(&url).build().new_agent().get(&url).call();
        let error = tokio::task::spawn_blocking(request).await.unwrap().unwrap_err();
        assert!(certificate_advice(&error).contains("SSL_CERT_FILE"), "{error}");
    }

    #[test]
    fn the_advice_depends_on_the_kind_of_the_error() {
        let no_cas = rustls::Error::General("No CA certificates were loaded".into());
        assert_ne!(certificate_advice(&no_cas.into()), "");
        let of_tls = io::Error::other(rustls::Error::DecryptError);
        assert_eq!(certificate_advice(&of_tls.into()), "");
        assert_eq!(certificate_advice(&ureq::Error::BadUri("certificate".into())), "");
    }

    #[test]
    fn a_proxy_counts_for_its_scheme_and_never_for_loopback() {
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some("secure:3128".to_owned()),
            "no_proxy" => Some("lan.example, .inner.example".to_owned()),
            _ => None,
        };
        for (url, has_proxy) in [
            ("https://s3.example/bucket", true),
            ("https://plan.example", true),
            ("http://s3.example", false),
            ("https://127.0.0.1:9000", false),
            ("https://[::1]:9000", false),
            ("https://localhost/hook", false),
            ("https://lan.example:9000", false),
            ("https://s3.inner.example", false),
        ] {
            assert_eq!(proxy_for(url, variable).is_some(), has_proxy, "{url}");
        }
        let all = |name: &str| (name == "ALL_PROXY").then(|| "any:3128".to_owned());
        assert_eq!(proxy_for("http://s3.example", all).as_deref(), Some("any:3128"));
    }
}
