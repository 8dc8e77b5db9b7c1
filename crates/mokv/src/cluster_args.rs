//! Connection options shared by all client commands: endpoints, timeout and TLS.

use std::env;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use mokv_client::{Client, ClientTls, TlsFiles};
use mokv_tls::NODE_NAME;

use crate::durations::parse_timeout;
use crate::exit::Failure;
use crate::password;

const ENDPOINTS: &str = "127.0.0.1:8400";
const TIMEOUT: &str = "10s";

/// Returns `default` if `text` is blank, so that an empty environment variable counts as unset.
fn given<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.trim().is_empty() { default } else { text }
}

/// Parses `--endpoints`. Also accepts etcd-style lists with `http://` or `https://` URLs and a trailing comma.
fn parse_endpoints(text: &str) -> Result<String, String> {
    let text = given(text, ENDPOINTS);
    if text.starts_with("mokv://") {
        return Ok(text.to_owned());
    }
    let address = |address: &str| {
        let address = address.trim();
        let address = ["http://", "https://"].iter().find_map(|scheme| address.strip_prefix(scheme)).unwrap_or(address);
        address.trim_end_matches('/').to_owned()
    };
    let addresses: Vec<String> = text.split(',').map(address).filter(|address| !address.is_empty()).collect();
    if addresses.is_empty() { Err("expected at least one HOST:PORT address".into()) } else { Ok(addresses.join(",")) }
}

fn parse_given_timeout(text: &str) -> Result<Duration, String> {
    parse_timeout(given(text, TIMEOUT))
}

/// Options for connecting to a cluster.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// Comma-separated addresses of one or more nodes
    #[arg(long, env = "MOKV_ENDPOINTS", value_name = "HOST:PORT,...", default_value = ENDPOINTS, value_parser = parse_endpoints)]
    pub(crate) endpoints: String,

    /// How long to wait for a response
    #[arg(long, env = "MOKV_TIMEOUT", value_name = "DURATION", default_value = TIMEOUT, value_parser = parse_given_timeout)]
    pub(crate) timeout: Duration,

    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// A user name and password.
pub(crate) type Login = (String, String);

/// TLS and authentication options for connecting to a cluster.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct TlsArgs {
    /// Directory containing tls.crt, tls.key and ca.crt, as created by mokv cert
    #[arg(long, env = "MOKV_TLS_DIR", value_name = "DIR")]
    tls_dir: Option<PathBuf>,

    /// File with the trusted CA certificates. Overrides ca.crt in --tls-dir
    #[arg(id = "tls_ca", long = "cacert", value_name = "FILE")]
    ca: Option<PathBuf>,

    /// Client certificate file. Overrides tls.crt in --tls-dir
    #[arg(id = "tls_cert", long = "cert", value_name = "FILE")]
    cert: Option<PathBuf>,

    /// Private key file for the client certificate. Overrides tls.key in --tls-dir
    #[arg(id = "tls_key", long = "key", value_name = "FILE")]
    key: Option<PathBuf>,

    /// Log in as this user instead of the certificate's user. If the password is omitted, it is read from MOKV_PASSWORD
    /// or prompted for
    #[arg(id = "login", long = "user", env = "MOKV_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,

    /// Cached password, so that the user is prompted at most once.
    #[arg(skip)]
    password: OnceLock<String>,
}

impl TlsArgs {
    /// Creates options that load all TLS files from `dir`.
    pub(crate) fn in_dir(dir: PathBuf) -> Self {
        Self { tls_dir: Some(dir), ..Self::default() }
    }

    /// Creates a client for `endpoints` using the configured TLS files and credentials.
    pub(crate) fn connect(&self, endpoints: &str) -> Result<Client, Failure> {
        let client = match self.parts()? {
            (None, _) => Client::connect(endpoints),
            (Some(tls), None) => Client::connect_with_tls(endpoints, tls),
            (Some(tls), Some((user, password))) => Client::connect_as(endpoints, tls, &user, &password),
        };
        client.map_err(Failure::usage)
    }

    /// Returns the TLS configuration and the login credentials. Each is `None` if it is not configured.
    pub(crate) fn parts(&self) -> Result<(Option<ClientTls>, Option<Login>), Failure> {
        let Self { tls_dir, ca, cert, key, user, .. } = self.clone();
        let dir = tls_dir.filter(|dir| !dir.as_os_str().is_empty());
        let files = TlsFiles { dir, cert, key, ca, crl: None };
        let user = user.filter(|user| !user.is_empty());
        if files.is_empty() {
            return match user {
                None => Ok((None, None)),
                Some(user) => {
                    let name = user.split(':').next().unwrap_or_default();
                    Err(Failure::usage(format!(
                        "logging in as {name} requires TLS: set --tls-dir or --cacert, or remove --user and MOKV_USER"
                    )))
                }
            };
        }
        let tls = ClientTls::new(files, NODE_NAME).map_err(Failure::usage)?;
        Ok((Some(tls), user.map(|user| self.login(&user)).transpose()?))
    }

    /// Returns the user name and password. The password is taken from `NAME:PASSWORD`, `MOKV_PASSWORD` or a prompt, in
    /// that order.
    fn login(&self, user: &str) -> Result<Login, Failure> {
        if let Some((user, password)) = user.split_once(':') {
            return Ok((user.to_owned(), password.to_owned()));
        }
        if let Some(password) = self.password.get() {
            return Ok((user.to_owned(), password.clone()));
        }
        let password = match env::var("MOKV_PASSWORD") {
            Ok(password) => password,
            Err(_) => password::ask(user)?,
        };
        Ok((user.to_owned(), self.password.get_or_init(|| password).clone()))
    }
}

impl ClusterArgs {
    /// Creates a client that fails immediately if no node is reachable.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        Ok(self.patient_client()?.fail_fast())
    }

    /// Creates a client that retries unreachable nodes until the timeout expires.
    pub(crate) fn patient_client(&self) -> Result<Client, Failure> {
        Ok(self.tls.connect(&self.endpoints)?.with_timeout(self.timeout))
    }

    /// Creates a client for a long-running command such as `mokv watch`. Fails immediately if no node is reachable at
    /// startup, but retries during later outages.
    pub(crate) async fn lasting_client(&self) -> Result<Client, Failure> {
        self.client()?.servers().await?;
        self.patient_client()
    }

    /// Splits `--endpoints` into individual `host:port` addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let list = self.endpoints.split('?').next().unwrap_or_default();
        let list = list.trim_start_matches("mokv://").trim_end_matches('/');
        list.split(',').map(|address| address.trim().to_owned()).collect()
    }

    /// Returns whether `routing=single` is set, which restricts the client to the given endpoints. This is needed
    /// behind a port forward, where the members' advertised addresses are unreachable.
    pub(crate) fn is_single(&self) -> bool {
        let options = self.endpoints.split_once('?').map_or("", |(_, options)| options);
        options.split('&').any(|option| option == "routing=single")
    }

    /// Creates a client that connects only to the node at `address`.
    pub(crate) fn client_of(&self, address: &str) -> Result<Client, Failure> {
        let client = self.tls.connect(&format!("{address}?routing=single"))?;
        Ok(client.with_timeout(self.timeout).fail_fast())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_etcd_style_endpoints() {
        let parsed = |text| parse_endpoints(text).expect("addresses");
        assert_eq!(parsed("http://a:8400,https://b:8400/, c:1,"), "a:8400,b:8400,c:1");
        assert_eq!(parsed("a:1?routing=single"), "a:1?routing=single");
        assert_eq!((parsed("mokv://a:1/"), parsed(" ")), ("mokv://a:1/".into(), ENDPOINTS.into()));
        assert!(parse_endpoints(",").is_err());
    }

    #[test]
    fn splits_endpoints_into_addresses_and_options() {
        let args = |endpoints: &str| ClusterArgs {
            endpoints: endpoints.into(),
            timeout: Duration::ZERO,
            tls: TlsArgs::default(),
        };
        let single = args("mokv://a:1, b:2/?timeout=1s&routing=single");
        assert_eq!((single.addresses(), single.is_single()), (vec!["a:1".into(), "b:2".into()], true));
        assert!(!args("a:1").is_single() && args("a:1").addresses() == ["a:1"]);
    }
}
