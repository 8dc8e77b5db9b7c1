//! Implements the `mokv snapshot restore` command.

use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::{fs, sync::Arc};

use clap::Args;
use mokv_backup::offline::{Bump, InitialCluster, InitialMember, Restoration, Source, restore_from};
use mokv_backup::place::{self, Place, PlaceOptions};
use mokv_backup::{Moment, known_until};
use mokv_base::environment::disk::OsDisk;
use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_cli::args::moment::{moment, parse_moment};
use mokv_cli::exit::Failure;
use mokv_cli::import;
use mokv_cli::output::facts::{Facts, founded};
use mokv_cli::output::{self, TableOutput};
use mokv_server::server::config::parse_node_name;
use rustix::process::geteuid;

use super::etcd_way::{self, EtcdWayArgs};

const EXAMPLES: &str = "\
The restored cluster has a new ID and a single member, which becomes the leader on startup. Other nodes must join with empty \
data directories, not with data from the old cluster. Keys, sessions and leases are all restored.

Restore on only one machine. If separately restored nodes discover each other, they reject client requests until only one \
remains. For `mokv etcd`, pass --initial-cluster and restore on every member instead, as with etcd.

Examples:
  mokv snapshot restore backup.snap --data-dir /var/lib/mokv --node-name node-0
  mokv snapshot restore /mnt/backups --at 12:02 --data-dir /var/lib/mokv --node-name node-0
                                                             restore from a continuous backup
  mokv --data-dir /var/lib/mokv --node-name node-0 --cluster-key-file cluster.key --bind-addr 10.0.0.1:8401
                                                             start the restored node
  mokv --data-dir /var/lib/mokv --node-name node-1 --cluster-key-file cluster.key --bind-addr 10.0.0.2:8401 --retry-join 10.0.0.1:8401
                                                             join from another machine with an empty data directory
  mokv snapshot restore etcd.db --data-dir /var/lib/etcd --node-name a --initial-cluster a=https://a:2380,b=https://b:2380,c=https://c:2380
                                                             restore one of three members for `mokv etcd`";

/// Create the data directory of a new cluster from a backup
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// Backup to restore: a backup file, a snapshot from a data directory, a file from `etcdctl snapshot save`, or the
    /// --backup-to location of a continuous backup
    #[arg(value_name = "FILE|DIR|URL")]
    file: PathBuf,

    /// Local time to restore a continuous backup to, e.g. 12:02, "2026-12-22 12:02:30" or "10m ago" [default: latest]
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with = "revision")]
    at: Option<u64>,

    /// Revision to restore a continuous backup to
    #[arg(long)]
    revision: Option<u64>,

    /// Directory containing the secrets for a continuous backup, as passed to the nodes with --backup-secrets
    #[arg(long, alias = "backup-secrets", value_name = "DIR")]
    secrets: Option<PathBuf>,

    /// Accept unencrypted objects although the secrets include backup.key. Anyone who can write to the backup could have
    /// forged them
    #[arg(long, requires = "secrets")]
    allow_unencrypted: bool,

    /// Data directory to create. If it already exists, it must be empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Name of the new cluster's first node [default: the host name, or "default" with the --initial- flags]
    #[arg(long = "node-name", visible_alias = "name", value_name = "NAME", value_parser = parse_node_name)]
    name: Option<String>,

    /// Amount to add to the revision, so that new writes do not reuse revision numbers that clients have already seen.
    /// Must exceed the number of revisions written since the backup. For a continuous backup, it is added to the highest
    /// revision in the location. Use 0 if you only want to inspect old data [default: a revision that follows from the
    /// clock, so that no two restores share one]
    #[arg(long, value_name = "COUNT")]
    bump_revision: Option<u64>,

    /// Give keys the TTL that they had left in the backup. By default, the time since then counts, so expired keys stay
    /// away. Absolute ends pass either way
    #[arg(long)]
    keep_ttls: bool,

    #[command(flatten)]
    etcd: EtcdWayArgs,

    #[command(flatten)]
    output: TableOutput,
}

impl RestoreArgs {
    /// Returns the location of the continuous backup if the source is a URL or directory, or `None` if it is a snapshot
    /// file.
    fn continuous(&self, tasks: &Tasks) -> Result<Option<Place>, Failure> {
        let source = self.file.to_string_lossy();
        let to = match source.contains("://") {
            true => place::check(&source).map_err(Failure::usage)?,
            false if self.file.is_dir() => source.into_owned(),
            false => return Ok(None),
        };
        let options = PlaceOptions { to, secrets: self.secrets.clone(), variables: place::variables() };
        Ok(Some(Place::new(tasks.clone(), Arc::new(OsDisk), options).allow_unencrypted(self.allow_unencrypted)))
    }

    /// Restores the backup into a new data directory.
    async fn restore(
        &self,
        tasks: &Tasks,
        initial_member: &InitialMember,
        cluster: Option<&InitialCluster>,
    ) -> Result<Restoration, Failure> {
        let data_dir = self.data_dir.clone();
        if let Some(target) = self.continuous(tasks)? {
            let moment = match (self.at, self.revision) {
                (Some(time_ms), _) => Moment::Time(time_ms),
                (None, Some(revision)) => Moment::Revision(revision),
                (None, None) => Moment::Newest,
            };
            let made = restore_from(
                tasks,
                Arc::new(OsDisk),
                Source::Backup(&target, moment),
                data_dir,
                initial_member,
                cluster,
            );
            let made = tasks.scope(made).await.map_err(Failure::error)?;
            if let Some(time_ms) = self.at
                && let Ok(until_ms) = tasks.scope(known_until(&target, time_ms)).await
                && until_ms < time_ms
            {
                output::note(format_args!(
                    "warning: the backup has no record of the cluster running after {}. If clients wrote between then and {}, \
                     those writes are missing",
                    mokv_cli::args::moment::moment(until_ms),
                    mokv_cli::args::moment::moment(time_ms)
                ));
            }
            return Ok(made);
        }
        if self.at.is_some() || self.revision.is_some() {
            return Err(Failure::usage(
                "--at and --revision require a continuous backup: pass the directory or URL that the nodes use for --backup-to",
            ));
        }
        let made =
            restore_from(tasks, Arc::new(OsDisk), Source::File(&self.file), data_dir, initial_member, cluster).await;
        made.map_err(|error| {
            let failure = Failure::error(error);
            match import::format_of(&self.file) {
                Some(format) => failure.and(format_args!("the file contains {format}: use `mokv import` to load it")),
                None => failure,
            }
        })
    }

    /// Returns the command-line arguments for restoring the same data on another member.
    fn source(&self) -> String {
        let words = [
            Some(self.file.display().to_string()),
            self.at.map(|time_ms| format!("--at '{}'", moment(time_ms))),
            self.revision.map(|revision| format!("--revision {revision}")),
            self.secrets.as_ref().map(|dir| format!("--secrets {}", dir.display())),
            self.bump_revision.map(|count| format!("--bump-revision {count}")),
            self.keep_ttls.then(|| "--keep-ttls".into()),
        ];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    pub(crate) async fn run(self) -> Result<(), Failure> {
        let tasks = Tasks::from_os().map_err(Failure::error)?;
        let name = self.name.clone().unwrap_or_else(|| self.etcd.default_name());
        let cluster = self.etcd.initial_cluster(&name)?;
        let initial_member = InitialMember { name, bump: bump(self.bump_revision), keeps_ttls: self.keep_ttls };
        // Remember the directory's owner. When running as root, the restored files are chowned to this owner so that
        // the server can access them.
        let owner = fs::metadata(&self.data_dir).ok().map(|dir| (dir.uid(), dir.gid()));
        let Restoration { founded: made, time_ms, etcd_members, .. } =
            self.restore(&tasks, &initial_member, cluster.as_ref()).await?;
        if let Some((user, group)) = owner.filter(|(user, _)| geteuid().is_root() && *user != 0) {
            chown_recursive(&self.data_dir, user, group).map_err(|error| {
                Failure::error(format!(
                    "the backup was restored, but changing the data directory's owner to user {user} failed: {error}"
                ))
            })?;
        }
        let mut facts = Facts::default().fact("data_dir", self.data_dir.display());
        if time_ms != 0 {
            facts = facts.fact("last_write", moment(time_ms));
        }
        founded(facts, &made).print(self.output.format)?;
        made.notes.iter().for_each(|note| output::note(format_args!("warning: {note}")));
        if let Some(cluster) = cluster {
            output::note(etcd_way::after_listed_restore(&cluster, &initial_member.name));
            return Ok(());
        }
        let next = match made.is_from_etcd || etcd_members.is_some() {
            true => {
                "Start this member with `mokv etcd` and etcd's flags, then the others with empty directories.".into()
            }
            false => next_commands(&self.data_dir, &initial_member.name),
        };
        output::note(format_args!(
            "{next}\nThe other nodes copy the data from this one: do not restore the backup on them."
        ));
        if let Some(members) = etcd_members.filter(|members| members.members().len() > 1) {
            output::note(etcd_way::warning_of_single_restore(&members, &self.source(), &self.data_dir));
        }
        Ok(())
    }
}

/// Converts the value of `--bump-revision`.
pub(crate) fn bump(revisions: Option<u64>) -> Bump {
    revisions.map_or_else(|| Bump::ByAge { now: WallClock::System.now() }, Bump::Exactly)
}

/// Returns instructions for starting the new cluster's nodes. The commands include `--bind-addr`, because nodes on
/// other machines cannot join without it.
pub(crate) fn next_commands(data_dir: &Path, name: &str) -> String {
    let dir = data_dir.display();
    format!(
        "start this node:        mokv --data-dir {dir} --node-name {name} --bind-addr THIS_IP:8401\n\
         start each other node:  mokv --data-dir EMPTY_DIR --node-name OTHER_NAME --bind-addr OTHER_IP:8401 --retry-join THIS_IP:8401\n\
         Add your --config-file, or at least --cluster-key-file, to both commands: settings such as the backup are not restored."
    )
}

/// Recursively changes the owner of `path`, without following symlinks.
fn chown_recursive(path: &Path, user: u32, group: u32) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            chown_recursive(&entry?.path(), user, group)?;
        }
    }
    lchown(path, Some(user), Some(group))
}
