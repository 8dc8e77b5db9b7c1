//! etcd's `--initial-cluster` and `--initial-cluster-token`, and the IDs that derive from them.

use std::collections::BTreeMap;
use std::fmt;

use mokv_proto::internal::EtcdLabel;
use ring::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};

use super::url::Url;

/// The initial members of a cluster, and its token. The token distinguishes clusters that have the same members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster {
    /// The sorted peer URLs of each member, by name.
    members: BTreeMap<String, Vec<String>>,
    token: String,
}

impl InitialCluster {
    /// etcd's default token.
    pub const DEFAULT_TOKEN: &str = "etcd-cluster";

    /// Parses a list such as `a=http://10.0.0.1:2380,b=http://10.0.0.2:2380`. A name may appear once for each of its
    /// URLs.
    ///
    /// # Errors
    ///
    /// Fails if an entry is invalid, or if two members share a URL.
    pub fn parse(list: &str, token: &str) -> Result<Self, String> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let (name, url) =
                entry.split_once('=').ok_or_else(|| format!("{entry:?} is not valid: expected NAME=URL"))?;
            let url: Url = url.parse()?;
            if let Some((other, _)) = members.iter().find(|(other, urls)| *other != name && urls.contains(&url)) {
                return Err(format!("{other} and {name} both have the URL {url}: give each member its own"));
            }
            members.entry(name.to_owned()).or_default().push(url);
        }
        let members = members.into_iter().map(|(name, urls)| (name, Url::sorted(&urls))).collect();
        Ok(Self { members, token: token.to_owned() })
    }

    /// Returns a cluster of one member.
    pub fn of_one(name: &str, peer_urls: &[Url], token: &str) -> Self {
        Self { members: BTreeMap::from([(name.to_owned(), Url::sorted(peer_urls))]), token: token.to_owned() }
    }

    /// Builds an `InitialCluster` with the default token from the members' etcd metadata. Returns `None` if `labels` is
    /// empty.
    pub fn of_labels(labels: &[EtcdLabel]) -> Option<Self> {
        let members = labels.iter().map(|label| (label.expected_name.clone(), label.peer_urls.clone())).collect();
        (!labels.is_empty()).then(|| Self { members, token: Self::DEFAULT_TOKEN.into() })
    }

    /// Returns the sorted peer URLs of each member, by name.
    pub fn members(&self) -> &BTreeMap<String, Vec<String>> {
        &self.members
    }

    pub fn token(&self) -> &str {
        &self.token
    }

    /// Returns the etcd metadata of each member, including the member ID that etcd would compute.
    pub fn labels(&self) -> Vec<EtcdLabel> {
        let label = |(name, peer_urls): (&String, &Vec<String>)| EtcdLabel {
            member_id: hash(&SHA1_FOR_LEGACY_USE_ONLY, &(peer_urls.concat() + &self.token)),
            peer_urls: peer_urls.clone(),
            expected_name: name.clone(),
            token: self.token.clone(),
            ..EtcdLabel::default()
        };
        self.members.iter().map(label).collect()
    }

    /// Hashes the members, the token and `data`. After a restore, `data` identifies the snapshot. Nodes form a cluster
    /// only if their fingerprints are equal.
    pub fn fingerprint(&self, data: &str) -> u64 {
        hash(&SHA256, &format!("{self}\n{data}\n{}", self.token))
    }
}

/// Formats the value of `--initial-cluster`.
impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        f.write_str(&entries.collect::<Vec<_>>().join(","))
    }
}

fn hash(algorithm: &'static Algorithm, text: &str) -> u64 {
    let digest = digest(algorithm, text.as_bytes());
    u64::from_be_bytes(*digest.as_ref().first_chunk().expect("a digest has more than 8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_member_has_the_id_that_etcd_gives_it() {
        let cluster = InitialCluster::parse("default=http://localhost:2380", InitialCluster::DEFAULT_TOKEN);
        assert_eq!(cluster.expect("valid").labels()[0].member_id, 0x8e9e_05c5_2164_694d);
    }

    #[test]
    fn the_fingerprint_depends_on_everything_but_the_order() {
        let of = |list, token, data| InitialCluster::parse(list, token).expect("valid").fingerprint(data);
        let list = "a=http://a:1,a=http://c:1,b=http://b:1";
        assert_eq!(of(list, "t", ""), of("b=http://b:1/, a=http://c:1,a=http://a:1", "t", ""));
        for other in [of(list, "u", ""), of(list, "t", "data"), of("a=http://a:1,b=http://b:1", "t", "")] {
            assert_ne!(of(list, "t", ""), other);
        }
    }
}
