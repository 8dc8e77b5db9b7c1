//! Implements `mokv etcd`, which runs a node from etcd's flags.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::Args;
use mokv_api::ETCD_VERSION;
use mokv_cli::exit::Failure;
use mokv_cli::host::host;
use mokv_cli::output::{self, note};
use mokv_server::server::config::{Config, EtcdFlags, Layer};

use super::serve::{read_yaml, serve, variables};

const EXAMPLES: &str = "\
This command takes etcd's flags, its ETCD_* variables and its --config-file. The binary does the same if it is named etcd. \
MOKV_* variables override the result. A flag that has no meaning here is logged, and one that is not safe to ignore is \
refused.

As in etcd, the members reach each other only at their peer URLs, and the membership changes only through `etcdctl member`.

Examples:
  mokv etcd --data-dir /var/lib/etcd
  mokv etcd --print --config-file etcd.yaml    show the equal mökv settings";

/// Run a node from etcd's flags, variables or configuration file
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EtcdArgs {
    /// Print the equal mökv settings as YAML, instead of starting
    #[arg(long)]
    print: bool,

    /// etcd's flags, with one dash or two
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
    flags: Vec<String>,
}

impl EtcdArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let mut flags = EtcdFlags::new(&self.flags, variables()).map_err(Failure::usage)?;
        if flags.is_on("version") {
            return Ok(output::line(format_args!("etcd Version: {ETCD_VERSION}\nmokv Version: {}", crate::VERSION))?);
        }
        let (prints, mut is_repeatable) = (self.print || flags.is_on("print"), true);
        if let Some(file) = flags.config_file() {
            for place in flags.overridden() {
                note(format_args!("warning: {place} is ignored: as in etcd, only the configuration file counts"));
            }
            is_repeatable = Path::new(file).is_file();
            flags = EtcdFlags::from_yaml(&read_yaml(Path::new(file))?, file).map_err(Failure::usage)?;
        }
        if variables().any(|(name, file)| name == "MOKV_CONFIG_FILE" && !file.is_empty()) {
            return Err(Failure::usage(
                "`mokv etcd` does not read MOKV_CONFIG_FILE: use MOKV_* variables for those settings",
            ));
        }
        let host = host();
        let layers =
            [Layer::from_env(variables()).map_err(Failure::usage)?, flags.translate(&host).map_err(Failure::usage)?];
        let config = Config::from_layers(&layers, &host).map_err(Failure::usage)?;
        if !prints {
            return serve(config, is_repeatable, false).await;
        }
        config.warnings.iter().for_each(|warning| note(format_args!("warning: {warning}")));
        for setting in config.settings(&layers).into_iter().filter(|setting| setting.source != "default") {
            output::line(format_args!("{}: {}", setting.name, serde_json::Value::from(setting.value)))?;
        }
        Ok(())
    }
}

/// Makes `etcd` the command if this program was started in etcd's place:
///
/// - under the name `etcd`;
/// - with a path to etcd as its first argument, which an image's entry point gets from a container's command;
/// - with no arguments, and with etcd's variables instead of mökv's.
pub(crate) fn in_place_of_etcd(mut args: Vec<OsString>) -> Vec<OsString> {
    let is_etcd =
        |arg: Option<&OsString>| arg.is_some_and(|arg| Path::new(arg).file_name() == Some(OsStr::new("etcd")));
    let has_variable = |start: &str| variables().any(|(name, _)| name.starts_with(start));
    let has_only_variables = || args.len() == 1 && has_variable("ETCD_LISTEN_CLIENT_URLS") && !has_variable("MOKV_");
    if is_etcd(args.first()) || has_only_variables() {
        args.insert(1, "etcd".into());
    } else if is_etcd(args.get(1)) {
        args[1] = "etcd".into();
    }
    args
}
