//! The HTTP client for buckets: trusted certificates, proxies, timeouts and redirects.

use std::collections::BTreeMap;
use std::error::Error;

use mokv_base::types::units::parse_duration;
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::redirect::Policy;
use reqwest::{Client, NoProxy, Proxy};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::response::CheckedClient;

const PROXY_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY"];

/// Returns whether `name` is one of the usual variables that configure a proxy.
pub(crate) fn is_proxy_variable(name: &str) -> bool {
    PROXY_VARIABLES.contains(&name.to_ascii_uppercase().as_str())
}

/// Creates HTTP clients for the `object_store` crate.
#[derive(Clone)]
pub(crate) struct Connector {
    bucket: String,
    tls: ClientConfig,
    /// The values of [`PROXY_VARIABLES`], in that order.
    proxies: [Option<String>; 4],
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // A proxy's URL may hold a password.
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Connector {
    /// Takes the proxies from `variables`. `ca` holds additional CA certificates in PEM format.
    pub(crate) fn new(bucket: &str, variables: &BTreeMap<String, String>, ca: Option<&[u8]>) -> Result<Self, String> {
        let value = |name: &str| variables.get(name).filter(|value| !value.is_empty()).cloned();
        let proxies = PROXY_VARIABLES.map(|name| value(name).or_else(|| value(&name.to_ascii_lowercase())));
        Ok(Self { bucket: bucket.to_owned(), tls: tls(ca)?, proxies })
    }

    fn client(&self, options: &ClientOptions) -> Result<Client, Box<dyn Error + Send + Sync>> {
        let duration = |key: ClientConfigKey| {
            let parsed = options.get_config_value(&key).map(|text| parse_duration(&text)).transpose();
            parsed.map_err(|error| format!("invalid {}: {error}", key.as_ref()))
        };
        // Do not follow redirects. A request is signed for one host, and a redirect could turn a PUT into a GET that
        // appears to succeed.
        let mut client = Client::builder().tls_backend_preconfigured(self.tls.clone()).redirect(Policy::none());
        if let Some(limit) = duration(ClientConfigKey::Timeout)? {
            client = client.timeout(limit);
        }
        if let Some(limit) = duration(ClientConfigKey::ConnectTimeout)? {
            client = client.connect_timeout(limit);
        }
        if let Some(limit) = duration(ClientConfigKey::ReadTimeout)? {
            client = client.read_timeout(limit);
        }
        if let Some(limit) = duration(ClientConfigKey::PoolIdleTimeout)? {
            client = client.pool_idle_timeout(limit);
        }
        let [https, http, all, excluded] = self.proxies.clone();
        let excluded = options.get_config_value(&ClientConfigKey::ProxyExcludes).or(excluded).unwrap_or_default();
        // The first proxy that matches a request is used.
        let own = options.get_config_value(&ClientConfigKey::ProxyUrl);
        let proxies = [own.map(Proxy::all), https.map(Proxy::https), http.map(Proxy::http), all.map(Proxy::all)];
        client = client.no_proxy();
        for proxy in proxies.into_iter().flatten() {
            let proxy =
                proxy.map_err(|_| "the proxy's address is not a valid URL: check HTTPS_PROXY and HTTP_PROXY")?;
            client = client.proxy(proxy.no_proxy(NoProxy::from_string(&excluded)));
        }
        Ok(client.build()?)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        self.client(options)
            .map(|client| {
                HttpClient::new(CheckedClient { client: HttpClient::new(client), bucket: self.bucket.clone() })
            })
            .map_err(|source| object_store::Error::Generic { store: "HTTP", source })
    }
}

/// Builds a TLS configuration that trusts the system's root certificates and the certificates in `ca`.
fn tls(ca: Option<&[u8]>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    // Skip system certificates that cannot be parsed. If no trusted roots remain, HTTPS requests fail later with an
    // error.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    for certificate in ca.into_iter().flat_map(CertificateDer::pem_slice_iter) {
        let added = certificate
            .map_err(|error| error.to_string())
            .and_then(|certificate| roots.add(certificate).map_err(|error| error.to_string()));
        added.map_err(|error| format!("invalid ca.crt in backup-secrets: {error}"))?;
    }
    Ok(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth())
}
