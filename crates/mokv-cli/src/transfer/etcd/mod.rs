//! Copies data between etcd and mökv for `mokv import --from-etcd` and `mokv export --to-etcd`.
//!
//! Both clusters are accessed through the etcd API, so binary keys and leases are preserved. An interrupted copy can be
//! rerun. Keys that are already up to date are skipped, and so are keys that clients have changed at the target.

mod copy;
mod leases;
mod ledger;
mod plan;
mod remote;
mod target;
mod ttls;

use std::path::PathBuf;

use clap::Args;
use mokv_client::{ClientTls, TlsFiles};

pub(crate) use self::copy::{Copy, CopyOptions};
pub(crate) use self::remote::Remote;
use crate::args::cluster::ClusterArgs;
use crate::args::endpoints::Endpoints;
use crate::exit::Failure;

/// TLS and login options for connecting to etcd.
///
/// These options require `--from-etcd` or `--to-etcd`, which both have the clap ID `etcd`. If a file is given, clap
/// skips that check, so each option also declares a conflict with `file`.
#[derive(Debug, Args)]
pub(crate) struct EtcdArgs {
    /// Directory containing etcd's ca.crt, plus tls.crt and tls.key if etcd requires a client certificate. Without it,
    /// https:// addresses use the system's CAs
    #[arg(long, value_name = "DIR", requires = "etcd", conflicts_with = "file")]
    etcd_tls_dir: Option<PathBuf>,

    /// User name and password for etcd
    #[arg(long, value_name = "NAME:PASSWORD", requires = "etcd", conflicts_with = "file")]
    etcd_user: Option<String>,
}

impl EtcdArgs {
    pub(crate) async fn connect(self, addresses: &[String]) -> Result<Remote, Failure> {
        let endpoints = Endpoints::parse(&addresses.join(",")).map_err(Failure::usage)?;
        let files = TlsFiles { dir: self.etcd_tls_dir, ..TlsFiles::default() };
        let tls = (endpoints.is_https || !files.is_empty()).then(|| ClientTls::or_system_roots(files));
        let tls = tls.transpose().map_err(Failure::usage)?;
        let login = self.etcd_user.map(|user| match user.split_once(':') {
            Some((name, password)) => Ok((name.to_owned(), password.to_owned())),
            None => Err(Failure::usage("--etcd-user must have the form NAME:PASSWORD")),
        });
        Remote::connect("etcd", &endpoints.addresses(), tls, login.transpose()?).await
    }
}

/// Connects to the mökv cluster through its etcd-compatible API.
pub(crate) async fn cluster(args: &ClusterArgs) -> Result<Remote, Failure> {
    let (tls, login) = args.credentials()?;
    Remote::connect("mökv", &args.endpoints.addresses(), tls, login).await
}
