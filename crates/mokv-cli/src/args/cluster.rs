//! Connection options shared by all client commands: endpoints, timeout and TLS.

use std::env;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use mokv_client::{Client, ClientTls, TlsFiles};
use mokv_tls::NODE_NAME;

use crate::args::durations::parse_timeout;
use crate::args::endpoints::Endpoints;
use crate::exit::Failure;
use crate::input::password;

const ENDPOINTS: &str = "127.0.0.1:8400";
const TIMEOUT: &str = "10s";

/// Environment variables for `--tls-dir`, `--cacert`, `--cert` and `--key`.
const TLS_VARIABLES: [&str; 4] = ["MOKV_TLS_DIR", "MOKV_CLIENT_CACERT", "MOKV_CLIENT_CERT", "MOKV_CLIENT_KEY"];

/// Environment variable for `--cluster-key-file`.
pub const CLUSTER_KEY_VARIABLE: &str = "MOKV_CLUSTER_KEY_FILE";

/// Returns `default` if `text` is blank, so that an empty environment variable counts as unset.
fn given<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.trim().is_empty() { default } else { text }
}

fn parse_endpoints(text: &str) -> Result<Endpoints, String> {
    Endpoints::parse(given(text, ENDPOINTS))
}

fn parse_given_timeout(text: &str) -> Result<Duration, String> {
    parse_timeout(given(text, TIMEOUT))
}

/// Options for connecting to a cluster.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    /// Comma-separated addresses of one or more nodes. With https://, connections use TLS. plain:// allows a password
    /// without TLS. Append ?routing=single to use only these addresses, as behind a proxy
    #[arg(long, env = "MOKV_ENDPOINTS", value_name = "HOST:PORT,...", default_value = ENDPOINTS, value_parser = parse_endpoints)]
    pub endpoints: Endpoints,

    /// How long to wait for a response
    #[arg(long, env = "MOKV_TIMEOUT", value_name = "DURATION", default_value = TIMEOUT, value_parser = parse_given_timeout)]
    pub timeout: Duration,

    #[command(flatten)]
    tls: TlsArgs,
}

/// A user name and password.
pub(crate) type Login = (String, String);

/// TLS and authentication options for connecting to a cluster.
#[derive(Debug, Args)]
struct TlsArgs {
    /// Act as root, with the file from mokv cert create-key [env: MOKV_CLUSTER_KEY_FILE]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["tls_dir", "tls_ca", "tls_cert", "tls_key"])]
    cluster_key_file: Option<PathBuf>,

    /// Directory containing tls.crt, tls.key and ca.crt, as created by mokv cert [env: MOKV_TLS_DIR]
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,

    /// File with the trusted CA certificates. Used instead of ca.crt in --tls-dir and the system's CAs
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
    /// Returns the TLS files that the options name, or else their environment variables.
    ///
    /// With `--tls-dir` or `--cluster-key-file`, all of these variables are ignored. A certificate from the environment would otherwise replace
    /// the one in that directory, and the command would run as the wrong user.
    fn files(&self) -> Result<TlsFiles, Failure> {
        // List every field, so that a new option does not compile until it is handled here and in `pass_to`.
        let Self { cluster_key_file, tls_dir, ca, cert, key, user: _, password: _ } = self;
        let mut files = [tls_dir, ca, cert, key].map(Clone::clone);
        for (file, variable) in files.iter_mut().zip(TLS_VARIABLES) {
            if file.is_none() && tls_dir.is_none() && cluster_key_file.is_none() {
                *file = env::var_os(variable).map(PathBuf::from);
            }
            if file.as_ref().is_some_and(|file| file.as_os_str().is_empty()) {
                return Err(Failure::usage(format!("{variable} is empty: set it to a path, or unset it")));
            }
        }
        let [dir, ca, cert, key] = files;
        Ok(TlsFiles { dir, cert, key, ca, crl: None })
    }

    /// Returns the cluster key file. Its variable counts only if no other TLS file is given, so that a user's certificate is
    /// never replaced by root's.
    fn key_file(&self) -> Result<Option<PathBuf>, Failure> {
        let file = self.cluster_key_file.clone().or_else(|| env::var_os(CLUSTER_KEY_VARIABLE).map(PathBuf::from));
        match file {
            _ if !self.files()?.is_empty() => Ok(None),
            Some(file) if file.as_os_str().is_empty() => {
                Err(Failure::usage(format!("{CLUSTER_KEY_VARIABLE} is empty: set it to a path, or unset it")))
            }
            file => Ok(file),
        }
    }

    fn user(&self) -> Option<&str> {
        self.user.as_deref().filter(|user| !user.is_empty())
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
    pub fn client(&self) -> Result<Client, Failure> {
        Ok(self.patient_client()?.fail_fast())
    }

    /// Creates a client that retries unreachable nodes until the timeout expires.
    pub fn patient_client(&self) -> Result<Client, Failure> {
        self.connect(&self.endpoints.list)
    }

    /// Creates a client for a long-running command such as `mokv watch`. Fails immediately if no node is reachable at
    /// startup, but retries during later outages.
    pub async fn lasting_client(&self) -> Result<Client, Failure> {
        self.client()?.servers().await?;
        self.patient_client()
    }

    /// Returns the TLS configuration and the login credentials. Each is `None` if it is not configured.
    pub(crate) fn credentials(&self) -> Result<(Option<ClientTls>, Option<Login>), Failure> {
        let (files, key_file, is_https) = (self.tls.files()?, self.tls.key_file()?, self.endpoints.is_https);
        if files.is_empty() && key_file.is_none() && !is_https {
            let Some(user) = self.tls.user() else { return Ok((None, None)) };
            if self.endpoints.is_plain {
                return Ok((None, Some(self.tls.login(user)?)));
            }
            let name = user.split(':').next().unwrap_or_default();
            return Err(Failure::usage(format!(
                "logging in as {name} requires TLS: set --tls-dir or --cacert, use https://, or remove --user and MOKV_USER. \
                 If the node has plain-clients, write its address as plain://HOST:PORT"
            )));
        }
        // An unset shell variable must not fall back to the key's or the certificate's user, which may be root.
        if self.tls.user.as_deref() == Some("") {
            return Err(Failure::usage("the user is empty: give a name, or remove --user and MOKV_USER"));
        }
        let tls = match key_file {
            Some(key_file) => ClientTls::of_cluster_key(key_file),
            None if is_https => ClientTls::or_system_roots(files),
            None => ClientTls::new(files, NODE_NAME),
        };
        Ok((Some(tls.map_err(Failure::usage)?), self.tls.user().map(|user| self.tls.login(user)).transpose()?))
    }

    /// Sets the environment variables that make the `mokv` process `child` connect with these options.
    pub fn pass_to(&self, child: &mut Command) -> Result<(), Failure> {
        let Self { endpoints, timeout, tls } = self;
        child.env("MOKV_ENDPOINTS", endpoints.to_string()).env("MOKV_TIMEOUT", format!("{}ms", timeout.as_millis()));
        let TlsFiles { dir, ca, cert, key, crl: _ } = tls.files()?;
        let files = TLS_VARIABLES.into_iter().zip([dir, ca, cert, key]);
        for (variable, file) in files.chain([(CLUSTER_KEY_VARIABLE, tls.key_file()?)]) {
            match file {
                Some(file) => child.env(variable, file),
                None => child.env_remove(variable),
            };
        }
        match tls.user().map(|user| tls.login(user)).transpose()? {
            Some((user, password)) => child.env("MOKV_USER", format!("{user}:{password}")),
            None => child.env_remove("MOKV_USER"),
        };
        Ok(())
    }

    /// Returns the connection flags and their values, for use in a command suggested to the user. Omits the password.
    pub fn options(&self) -> Vec<(&'static str, String)> {
        let TlsArgs { cluster_key_file, tls_dir, ca, cert, key, user: _, password: _ } = &self.tls;
        let is_implied = |endpoints: &String| endpoints == ENDPOINTS && env::var_os("MOKV_ENDPOINTS").is_none();
        let endpoints = Some(self.endpoints.to_string()).filter(|endpoints| !is_implied(endpoints));
        let files = [
            ("--cluster-key-file", cluster_key_file),
            ("--tls-dir", tls_dir),
            ("--cacert", ca),
            ("--cert", cert),
            ("--key", key),
        ];
        let files = files.map(|(flag, file)| (flag, file.as_ref().map(|file| file.display().to_string())));
        let user = self.tls.user().filter(|user| env::var("MOKV_USER").as_deref() != Ok(user));
        let user = user.and_then(|user| user.split(':').next()).map(str::to_owned);
        let options = [("--endpoints", endpoints), ("--user", user)].into_iter().chain(files);
        options.filter_map(|(flag, value)| Some((flag, value?))).collect()
    }

    /// Creates a client that connects only to the node at `address`.
    pub fn client_of(&self, address: &str) -> Result<Client, Failure> {
        Ok(self.connect(&format!("{address}?routing=single"))?.fail_fast())
    }

    /// Creates a client for `endpoints` with the configured TLS files, credentials and timeout.
    fn connect(&self, endpoints: &str) -> Result<Client, Failure> {
        let client = match self.credentials()? {
            (None, None) => Client::connect(endpoints),
            (None, Some((user, password))) => Client::connect_without_tls_as(endpoints, &user, &password),
            (Some(tls), None) => Client::connect_with_tls(endpoints, tls),
            (Some(tls), Some((user, password))) => Client::connect_as(endpoints, tls, &user, &password),
        };
        Ok(client.map_err(Failure::usage)?.with_timeout(self.timeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blank_endpoints_mean_the_default() {
        assert_eq!(parse_endpoints(" ").expect("an address").list, ENDPOINTS);
    }
}
