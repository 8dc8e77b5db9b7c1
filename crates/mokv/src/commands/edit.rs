//! Implements the `mokv edit` command.

use std::ffi::OsString;
use std::path::Path;
use std::{env, fs};

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::confirm::require_consent;
use mokv_cli::output::pair::line_key;
use mokv_cli::output::{self, diff, note};
use mokv_cli::process::signals::Signals;
use mokv_client::{Client, Pair};
use rustix::process::Signal;
use serde::de::IgnoredAny;
use tokio::process::Command;

/// Maximum number of characters of the key that the file's name keeps.
const NAME_CHARS_MAX: usize = 60;

const EXAMPLES: &str = "\
The editor is $VISUAL, $EDITOR or vi. The key keeps its TTL or lease. If the value had no final newline, the one that \
most editors add is not stored.

Examples:
  mokv edit config/app.yaml
  EDITOR='code --wait' mokv edit config/app.json";

/// Change the value of a key in an editor
///
/// If the key changes while the editor is open, nothing is written, your text is kept in a file, and the exit code is 5.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EditArgs {
    /// Key to edit or create
    key: String,

    /// Replace valid JSON by invalid JSON without asking. Without a terminal, that needs this flag
    #[arg(long, short)]
    yes: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl EditArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let before = client.get(&self.key).await?;
        let old = before.as_ref().map_or(&[][..], |pair| &pair.value);
        let cannot = |error| Failure::error(format!("can't use a temporary file: {error}"));
        // Only the user can enter this directory, because the value may be a secret.
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix("mokv-edit-").permissions(private).tempdir().map_err(cannot)?;
        let file = folder.path().join(file_name(&self.key));
        fs::write(&file, old).map_err(cannot)?;
        let edited = open_editor(&file).await;
        let mut new = fs::read(&file).map_err(cannot)?;
        if !old.is_empty() && !old.ends_with(b"\n") && new.ends_with(b"\n") {
            new.pop();
        }
        if new == old {
            return edited.map(|()| note("the value is unchanged, so nothing was written"));
        }
        let saved = async {
            edited.and(self.check_json(old, &new))?;
            self.save(&client, before.as_ref(), new).await
        }
        .await;
        saved.map_err(|failure| {
            drop(folder.keep());
            failure.and(format_args!("your text is in {}", file.display()))
        })
    }

    /// Asks for confirmation if invalid JSON is about to replace a JSON object or array.
    fn check_json(&self, old: &[u8], new: &[u8]) -> Result<(), Failure> {
        let was_json =
            matches!(old.trim_ascii_start(), [b'{' | b'[', ..]) && serde_json::from_slice::<IgnoredAny>(old).is_ok();
        let Some(error) = serde_json::from_slice::<IgnoredAny>(new).err().filter(|_| was_json) else { return Ok(()) };
        let action = format!("replace the valid JSON of {} by invalid JSON ({error})", line_key(&self.key));
        require_consent(&action, "--yes", self.yes)
    }

    async fn save(&self, client: &Client, before: Option<&Pair>, new: Vec<u8>) -> Result<(), Failure> {
        let set = client.set(&self.key, new).previous();
        let set = match before {
            Some(before) => set.if_revision(before.mod_revision).keep_ttl(),
            None => set.if_absent(),
        };
        let written = set.await.map_err(Failure::of_write)?;
        if written.ok {
            return Ok(output::line("OK")?);
        }
        let [opened, stored] = [before, written.previous.as_ref()].map(|pair| pair.map(|pair| &pair.value[..]));
        output::text(&diff::unified(["the value that you opened", "the stored value"], opened, stored))?;
        Err(Failure::refused(format!(
            "{} changed while the editor was open, so nothing was written",
            line_key(&self.key)
        )))
    }
}

/// Returns a safe file name that ends like `key`, so that the editor recognizes the format.
fn file_name(key: &str) -> String {
    let is_safe = |c: &char| c.is_ascii_alphanumeric() || "._-".contains(*c);
    let end: Vec<char> = key.chars().rev().take_while(is_safe).take(NAME_CHARS_MAX).collect();
    if end.iter().all(|c| *c == '.') { "value".into() } else { end.iter().rev().collect() }
}

async fn open_editor(file: &Path) -> Result<(), Failure> {
    let named = ["VISUAL", "EDITOR"].into_iter().filter_map(env::var_os).find(|editor| !editor.is_empty());
    let editor = named.unwrap_or_else(|| "vi".into());
    // Ctrl-C is meant for the editor. Listening for it keeps it from ending this process.
    let _signals = Signals::of(&[Signal::INT, Signal::QUIT])?;
    // Let the shell split the editor's arguments, as git does.
    let script: OsString = ["trap : INT QUIT; ".into(), editor.clone(), " \"$1\"".into()].into_iter().collect();
    let editor = editor.display();
    match Command::new("sh").arg("-c").arg(script).arg("sh").arg(file).status().await {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::error(format!("the editor `{editor}` failed ({status}), so nothing was written"))),
        Err(error) => Err(Failure::error(format!("can't run the editor `{editor}`: {error}"))),
    }
}
