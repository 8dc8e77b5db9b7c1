//! Replaces port 0 in etcd's URLs by a free port. Test setups such as Kubernetes' start etcd with that port.
//!
//! The port is chosen before the flags are translated, so that every setting and every advertised URL has the real port.

use std::io;
use std::net::{TcpListener, TcpStream};

use super::Translation;
use crate::server::config::ConfigError;

/// The flags with listen URLs, each with the flags that advertise those URLs.
const FLAGS: [(&str, &[&str]); 4] = [
    ("listen-peer-urls", &["initial-advertise-peer-urls", "initial-cluster"]),
    ("listen-client-urls", &["advertise-client-urls"]),
    ("listen-client-http-urls", &[]),
    ("listen-metrics-urls", &[]),
];

impl Translation {
    /// Gives each listen URL with port 0 its own free port. An advertised URL with port 0 gets the first of these ports.
    pub(super) fn choose_free_ports(&mut self) -> Result<(), ConfigError> {
        for (listen, advertised) in FLAGS {
            let mut first = None;
            self.replace_port_0(listen, |url| {
                let port = reserve_port(url.split_once("://").map_or(url, |(_, host)| host))?;
                first.get_or_insert(port);
                Ok(port)
            })?;
            if let Some(port) = first {
                advertised.iter().try_for_each(|flag| self.replace_port_0(flag, |_| Ok(port)))?;
            }
        }
        Ok(())
    }

    /// Replaces port 0 in each URL of `flag`. `choose` gets the URL without its port.
    fn replace_port_0(
        &mut self,
        flag: &str,
        mut choose: impl FnMut(&str) -> io::Result<u16>,
    ) -> Result<(), ConfigError> {
        let Some(value) = self.flags.get_mut(flag) else { return Ok(()) };
        let replace = |url: &str| match url.trim().trim_end_matches('/').strip_suffix(":0") {
            Some(start) => choose(start)
                .map(|port| format!("{start}:{port}"))
                .map_err(|error| format!("cannot listen on {url}: {error}. Use an address of this machine")),
            None => Ok(url.to_owned()),
        };
        let urls: Result<Vec<_>, _> = value.text.split(',').map(replace).collect();
        urls.map(|urls| value.text = urls.join(",")).map_err(|reason| self.invalid(flag, &reason))
    }
}

/// Returns a free port on `host`, and leaves a closed connection on it in the state `TIME_WAIT`. The kernel then does not
/// choose that port for another program, but the node can still listen on it.
fn reserve_port(host: &str) -> io::Result<u16> {
    let listener = TcpListener::bind(format!("{}:0", if host.is_empty() { "0.0.0.0" } else { host }))?;
    let address = listener.local_addr()?;
    let _client = TcpStream::connect(address)?;
    // The side that closes first enters `TIME_WAIT`.
    drop(listener.accept()?);
    Ok(address.port())
}
