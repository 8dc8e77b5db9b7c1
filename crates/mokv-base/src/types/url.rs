//! The URLs in etcd's flags and membership calls.

use std::fmt;
use std::str::FromStr;

use super::units::HostPort;

/// An `http` or `https` URL with a port and without a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    pub is_tls: bool,
    pub address: HostPort,
}

impl Url {
    /// Parses a comma-separated list.
    ///
    /// # Errors
    ///
    /// Names the first invalid URL.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        text.split(',').map(str::trim).filter(|url| !url.is_empty()).map(str::parse).collect()
    }

    /// Returns the URLs as sorted, deduplicated strings, which is how etcd stores them.
    pub fn sorted(urls: &[Self]) -> Vec<String> {
        let mut texts: Vec<String> = urls.iter().map(ToString::to_string).collect();
        texts.sort();
        texts.dedup();
        texts
    }

    pub fn is_loopback(&self) -> bool {
        super::units::is_loopback(&self.address.host)
    }
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            Some((scheme @ ("http" | "https"), address)) => {
                Ok(Self { is_tls: scheme == "https", address: address.trim_end_matches('/').parse()? })
            }
            _ => Err(format!("{text:?} is not supported: expected http://HOST:PORT or https://HOST:PORT")),
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.address)
    }
}

/// Returns the host of a URL, or of a `host:port` address.
pub fn host_of(address: &str) -> Option<String> {
    let address: HostPort = address.parse().map(|url: Url| url.address).or_else(|_| address.parse()).ok()?;
    Some(address.host)
}
