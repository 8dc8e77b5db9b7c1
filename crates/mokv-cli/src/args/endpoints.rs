//! Parses lists of server addresses, which may be written as URLs.

use std::fmt;

/// URL schemes that require TLS.
const TLS_SCHEMES: [&str; 2] = ["https", "grpcs"];

/// URL schemes that leave the choice to the TLS options.
const OTHER_SCHEMES: [&str; 6] = ["http", "grpc", "tcp", "etcd", "mokv", PLAIN_SCHEME];

/// The URL scheme that allows sending a password without TLS.
const PLAIN_SCHEME: &str = "plain";

/// Server addresses without their URL schemes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoints {
    /// A connection string for the Rust client: `host:port[,host:port...][?options]`.
    pub(crate) list: String,
    /// Whether any address had a scheme such as `https://`. If so, all connections use TLS.
    pub(crate) is_https: bool,
    /// Whether any address had the scheme `plain://`.
    pub(crate) is_plain: bool,
}

impl Endpoints {
    /// Parses a comma-separated list. As etcd does, accepts a scheme before each address and a trailing comma.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (mut addresses, mut is_https, mut is_plain) = (Vec::new(), false, false);
        for entry in text.split(',').map(str::trim) {
            let (scheme, address) = entry.split_once("://").unwrap_or(("http", entry));
            let is_among = |schemes: &[&str]| schemes.iter().any(|known| scheme.eq_ignore_ascii_case(known));
            if !is_among(&TLS_SCHEMES) && !is_among(&OTHER_SCHEMES) {
                return Err(format!("{scheme}:// is not supported: use HOST:PORT, or https://HOST:PORT for TLS"));
            }
            is_https |= is_among(&TLS_SCHEMES);
            is_plain |= is_among(&[PLAIN_SCHEME]);
            addresses.extend(Some(address.trim_end_matches('/')).filter(|address| !address.is_empty()));
        }
        match addresses.is_empty() {
            true => Err("expected at least one HOST:PORT address".into()),
            false => Ok(Self { list: addresses.join(","), is_https, is_plain }),
        }
    }

    /// Returns the individual `host:port` addresses.
    pub fn addresses(&self) -> Vec<String> {
        let list = self.list.split('?').next().unwrap_or_default();
        list.trim_end_matches('/').split(',').map(str::to_owned).collect()
    }

    /// Returns whether `routing=single` is set, which restricts the client to the given endpoints. This is needed
    /// behind a port forward, where the members' advertised addresses are unreachable.
    pub fn is_single(&self) -> bool {
        let options = self.list.split_once('?').map_or("", |(_, options)| options);
        options.split('&').any(|option| option == "routing=single")
    }
}

/// Writes text that parses to the same value.
impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https {
            "https://"
        } else if self.is_plain {
            "plain://"
        } else {
            ""
        };
        write!(f, "{scheme}{}", self.list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_https_address_requires_tls_for_all() {
        for (text, list, is_https) in [
            ("http://a:8400,https://b:8400/, c:1,", "a:8400,b:8400,c:1", true),
            ("HTTPS://a:1?routing=single", "a:1?routing=single", true),
            ("mokv://a:1/", "a:1", false),
            ("http://a:1", "a:1", false),
        ] {
            let parsed = Endpoints::parse(text).expect(text);
            assert_eq!((parsed.list.as_str(), parsed.is_https), (list, is_https));
            assert_eq!(Endpoints::parse(&parsed.to_string()), Ok(parsed));
        }
        for wrong in [",", "https://", "htps://a:1"] {
            assert!(Endpoints::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn splits_into_addresses_and_options() {
        let single = Endpoints::parse("mokv://a:1, b:2/?timeout=1s&routing=single").expect("addresses");
        assert_eq!((single.addresses(), single.is_single()), (vec!["a:1".into(), "b:2".into()], true));
        let plain = Endpoints::parse("a:1").expect("an address");
        assert!(!plain.is_single() && plain.addresses() == ["a:1"]);
    }
}
