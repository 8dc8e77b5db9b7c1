//! Creates the Secrets of a Helm release. A key that exists is never replaced, even if two Jobs run at once.
//!
//! The Secrets have no labels and no owner, so that they outlive the release and no tool prunes them.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use mokv_cli::exit::Failure;
use mokv_cli::output;
use mokv_tls::ClusterKey;
use mokv_tls::create::{Life, gossip_key};
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::api::{Api, ApiArgs, ApiError};

/// The entry that holds the cluster key.
const KEY_ENTRY: &str = "cluster.key";

/// The user in the clients' certificate.
const CLIENT_USER: &str = "client";

/// The annotation of the clients' Secret that names the Secret of its cluster key.
const ISSUED_FROM: &str = "mokv.io/issued-from";

/// Put a cluster key in a Secret unless it has one, and a client certificate in another
#[derive(Debug, Args)]
pub(super) struct CreateKeyArgs {
    /// Name of the Secret for the cluster key
    #[arg(long, value_name = "NAME")]
    secret: String,

    /// Name of the Secret for clients. It is issued again if the key has changed
    #[arg(long, value_name = "NAME")]
    client_secret: String,

    #[command(flatten)]
    api: ApiArgs,
}

/// Put a gossip key in a Secret unless it has one
#[derive(Debug, Args)]
pub(super) struct CreateGossipKeyArgs {
    /// Name of the Secret
    #[arg(long, value_name = "NAME")]
    secret: String,

    /// Name of the key's entry in the Secret
    #[arg(long, value_name = "NAME")]
    entry: String,

    #[command(flatten)]
    api: ApiArgs,
}

impl CreateKeyArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let (secrets, name) = (Secrets::new(&self.api)?, &self.client_secret);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let new = ClusterKey::generate(now).map_err(Failure::error)?;
        let key = ClusterKey::parse(&secrets.create_once(&self.secret, KEY_ENTRY, &new.to_text()).await?)
            .map_err(|error| Failure::error(format!("Secret {}: {error}", self.secret)))?;
        if !needs_certificate(name, secrets.get(name).await?, &key.authorities())? {
            return Ok(output::line(format_args!("Secret {name} matches the key"))?);
        }
        let client = key.client(CLIENT_USER, now, Life::OfAuthority).map_err(Failure::error)?;
        let mut secret =
            manifest(name, &[("ca.crt", &key.authorities()), ("tls.crt", &client.cert), ("tls.key", &client.key)]);
        secret["type"] = json!("kubernetes.io/tls");
        secret["metadata"]["annotations"] = json!({ ISSUED_FROM: self.secret });
        let path = format!("{}?fieldManager=mokv&force=true", secrets.path(name));
        secrets.api.apply::<Secret>(&path, &secret).await.map_err(|error| failure(name, &error))?;
        Ok(output::line(format_args!("Secret {name} has a new certificate for the user {CLIENT_USER}"))?)
    }
}

impl CreateGossipKeyArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let new = gossip_key().map_err(Failure::error)?;
        Secrets::new(&self.api)?.create_once(&self.secret, &self.entry, &new).await.map(drop)
    }
}

/// Returns whether the clients' Secret is missing or trusts other CAs than `authorities`.
fn needs_certificate(name: &str, secret: Option<Secret>, authorities: &str) -> Result<bool, Failure> {
    match secret {
        Some(secret) if secret.text("ca.crt").as_deref() == Some(authorities) => Ok(false),
        Some(secret) if !secret.metadata.annotations.contains_key(ISSUED_FROM) => Err(Failure::error(format!(
            "the chart did not create the Secret {name}, and does not overwrite it: delete it, or set \
             clusterKey.create=false and issue the clients' certificates yourself"
        ))),
        _ => Ok(true),
    }
}

/// The subset of a Kubernetes Secret that these commands need.
#[derive(Deserialize)]
struct Secret {
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl Secret {
    fn text(&self, entry: &str) -> Option<String> {
        Some(mokv_tls::decode_text(&STANDARD.decode(self.data.get(entry)?).ok()?))
    }
}

fn manifest(name: &str, entries: &[(&str, &str)]) -> Value {
    let data: BTreeMap<_, _> = entries.iter().map(|(entry, text)| (entry, STANDARD.encode(text))).collect();
    json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name }, "data": data })
}

fn failure(name: &str, error: &ApiError) -> Failure {
    Failure::error(format!("Secret {name}: {error}"))
}

/// The Secrets of one namespace.
struct Secrets<'a> {
    api: Api,
    namespace: &'a str,
}

impl<'a> Secrets<'a> {
    fn new(args: &'a ApiArgs) -> Result<Self, Failure> {
        Ok(Self { api: args.connect()?, namespace: &args.namespace })
    }

    fn path(&self, name: &str) -> String {
        format!("/api/v1/namespaces/{}/secrets/{name}", self.namespace)
    }

    async fn get(&self, name: &str) -> Result<Option<Secret>, Failure> {
        match self.api.get(&self.path(name)).await {
            Err(ApiError::Refused(StatusCode::NOT_FOUND, _)) => Ok(None),
            found => found.map(Some).map_err(|error| failure(name, &error)),
        }
    }

    /// Stores `new` in a Secret's entry unless the entry exists. Returns the entry's text.
    async fn create_once(&self, name: &str, entry: &str, new: &str) -> Result<String, Failure> {
        if let Some(text) = self.get(name).await?.and_then(|secret| secret.text(entry)) {
            output::line(format_args!("Secret {name} has a key already"))?;
            return Ok(text);
        }
        // Kubernetes refuses to change an entry that another field manager wrote. If another Job was faster, this one
        // therefore fails, and finds that Job's key when it is restarted.
        let path = format!("{}?fieldManager=mokv-{:016x}", self.path(name), rand::random::<u64>());
        let secret = manifest(name, &[(entry, new)]);
        self.api.apply::<Secret>(&path, &secret).await.map_err(|error| failure(name, &error))?;
        output::line(format_args!("Secret {name} has a new key"))?;
        Ok(new.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_secret(authorities: &str, annotations: &Value) -> Option<Secret> {
        let mut secret = manifest("a", &[("ca.crt", authorities)]);
        secret["metadata"]["annotations"] = annotations.clone();
        serde_json::from_value(secret).expect("a Secret")
    }

    #[test]
    fn the_clients_secret_follows_the_key_unless_the_operator_made_it() {
        let needs = |secret| needs_certificate("a", secret, "new").map_err(|failure| failure.to_string());
        let (issued, foreign) = (json!({ ISSUED_FROM: "key" }), json!({}));
        assert_eq!(needs(None), Ok(true));
        assert_eq!(needs(client_secret("old", &issued)), Ok(true));
        assert_eq!(needs(client_secret("new", &issued)), Ok(false));
        assert_eq!(needs(client_secret("new", &foreign)), Ok(false));
        assert!(needs(client_secret("old", &foreign)).is_err_and(|error| error.contains("does not overwrite")));
    }
}
