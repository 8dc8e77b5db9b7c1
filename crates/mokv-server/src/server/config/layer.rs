//! Reads settings from a single source: command-line flags, environment variables or the config file.
//!
//! A layer stores the raw text of each setting and where it was set. [`Config`](super::Config) parses and validates the
//! values.

use std::collections::BTreeMap;
use std::path::Path;

use mokv_base::types::units;
use saphyr_parser::{Event, Parser, Span, StrInput};

use super::error::ConfigError;
use super::settings::{SETTINGS, Setting};

/// `MOKV_*` environment variables that are not server settings. They configure the CLI client or select the config
/// file.
const VARIABLES_OF_THE_COMMAND_LINE: &[&str] = &[
    "MOKV_CLIENT_CACERT",
    "MOKV_CLIENT_CERT",
    "MOKV_CLIENT_KEY",
    "MOKV_CONFIG_FILE",
    "MOKV_ENDPOINTS",
    "MOKV_PASSWORD",
    "MOKV_TIMEOUT",
    "MOKV_USER",
];
/// Environment variables that commands such as `mokv watch` and `mokv lock` pass to a child process. The server
/// ignores them, because it may be run as such a child.
const VARIABLES_OF_THOSE_IT_RUNS: &[&str] = &[
    "MOKV_WATCH_EVENT",
    "MOKV_WATCH_KEY",
    "MOKV_WATCH_REVISION",
    "MOKV_WATCH_VALUE",
    "MOKV_LOCK_KEY",
    "MOKV_LOCK_TOKEN",
    "MOKV_ELECTION_KEY",
    "MOKV_ELECTION_TOKEN",
    "MOKV_PULL_REVISION",
];

/// Beginnings of the names of the settings for which an empty value is an error. An unset shell variable could otherwise
/// turn off a protection or the backup, or make a node start in the wrong directory.
const NEVER_EMPTY: &[&str] = &[
    "data-dir",
    "bootstrap-nodes",
    "cluster-key-file",
    "encrypt-key",
    "tls-",
    "metrics-tls",
    "standalone",
    "auth",
    "audit-",
    "backup-",
    "restore-from",
];

/// The settings whose environment variables the client commands read too.
const SHARED_WITH_COMMANDS: [&str; 2] = ["tls-dir", "cluster-key-file"];

/// Minimum Jaro-Winkler similarity for a name to appear in a "did you mean" suggestion.
const NEAR: f64 = 0.75;

/// Maximum edit distance at which an unknown environment variable is rejected as a misspelled setting.
const MISSPELT: usize = 2;

/// Settings whose names are close to those that scripts define, such as `MOKV_HOME` and `MOKV_SECURE`. A name that is
/// close to one of these only causes a warning.
const CLOSE_TO_COMMON_NAMES: &[&str] = &["MOKV_INSECURE", "MOKV_VOTER", "MOKV_ZONE"];

/// The settings from one configuration source, such as the flags or the config file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layer {
    values: BTreeMap<&'static str, Value>,
    warnings: Vec<String>,
}

/// The unparsed value of a setting and where it was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) text: String,
    /// Where the value was set, for error messages. This is a flag, an environment variable, or a key with its file and
    /// line.
    pub(super) place: String,
}

impl Layer {
    /// Stores a setting's value, along with its location (`place`) for error messages. Empty values are ignored, except
    /// for the settings in `NEVER_EMPTY`.
    pub(super) fn insert(&mut self, setting: &'static Setting, text: String, place: String) {
        let text = if text.trim().is_empty() { String::new() } else { text };
        if !text.is_empty() || NEVER_EMPTY.iter().any(|name| setting.name.starts_with(name)) {
            self.values.insert(setting.name, Value { text, place });
        }
    }

    pub(super) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// Returns warnings about configuration problems that do not prevent startup.
    pub(super) fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Resolves the settings that contain paths. `~` expands to `home`, and relative paths start at `base`, the config
    /// file's directory.
    #[must_use]
    pub fn with_paths(mut self, base: &Path, home: Option<&Path>) -> Self {
        for setting in SETTINGS.iter().filter(|setting| setting.is_path) {
            // Skip empty values and `-`, which means standard output.
            let is_path = |value: &&mut Value| !["", "-"].contains(&value.text.as_str());
            let Some(value) = self.values.get_mut(setting.name).filter(is_path) else { continue };
            let written = Path::new(&value.text);
            let meant = match (written.strip_prefix("~"), home) {
                (Ok(rest), Some(home)) => home.join(rest),
                _ => base.join(written),
            };
            value.text = meant.to_string_lossy().into_owned();
        }
        self
    }

    /// Returns the `data-dir` of this layer, if it sets one.
    pub fn data_dir(&self) -> Option<&Path> {
        self.get("data-dir").map(|value| Path::new(&value.text))
    }

    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.values.get(name)
    }

    /// Returns the lowest-priority layer, which holds the default values from [`SETTINGS`].
    pub(super) fn defaults() -> Self {
        let mut layer = Self::default();
        for setting in SETTINGS {
            if let Some(default) = setting.default {
                layer.insert(setting, default.to_owned(), format!("the default of {}", setting.name));
            }
        }
        layer
    }

    /// Creates a layer from command-line flags and their values.
    pub fn from_flags(flags: impl IntoIterator<Item = (&'static Setting, String)>) -> Self {
        let mut layer = Self::default();
        for (setting, text) in flags {
            layer.insert(setting, text, format!("--{}", setting.name));
        }
        layer
    }

    /// Creates a layer from the `MOKV_*` environment variables. An unknown variable is an error if it
    /// looks like a setting. Others only cause a warning, because scripts often define names such as `MOKV_VERSION`.
    ///
    /// Ignores the variables that Kubernetes injects for a Service named `mokv`, which have the same prefix.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Unknown`] if an unknown variable looks like a setting.
    pub fn from_env(variables: impl IntoIterator<Item = (String, String)>) -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        for (name, text) in variables {
            let passed_over = (text.trim().is_empty() && Setting::of_variable(&name).is_none())
                || VARIABLES_OF_THE_COMMAND_LINE.contains(&name.as_str())
                || VARIABLES_OF_THOSE_IT_RUNS.contains(&name.as_str())
                || is_service_link(&name, &text);
            if !name.starts_with("MOKV_") || passed_over {
                continue;
            }
            let Some(setting) = Setting::of_variable(&name) else {
                let known = SETTINGS.iter().flat_map(Setting::variables);
                let known: Vec<String> =
                    known.chain(VARIABLES_OF_THE_COMMAND_LINE.iter().map(|&name| name.to_owned())).collect();
                let is_misspelt = |known: &String| {
                    !CLOSE_TO_COMMON_NAMES.contains(&known.as_str()) && strsim::osa_distance(known, &name) <= MISSPELT
                };
                if known.iter().any(is_misspelt) || has_only_words_of_settings(&name) {
                    return Err(unknown("environment variable", &name, "the environment", known.into_iter()));
                }
                layer.warnings.push(format!("the environment variable {name} is not a mokv setting and is ignored"));
                continue;
            };
            // If a setting is given under both its name and its alias, the name wins.
            if setting.variable() == name || layer.get(setting.name).is_none() {
                layer.insert(setting, text, name);
            }
        }
        Ok(layer)
    }

    /// Creates a layer from a YAML mapping of setting names to values. `file` is the file name to use in error
    /// messages.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Unknown`] for an unknown key, and [`ConfigError::File`] if the file is malformed.
    pub fn from_yaml(text: &str, file: &str) -> Result<Self, ConfigError> {
        YamlReader { events: Parser::new_from_str(text), file }.read()
    }
}

/// Returns `layers` without `MOKV_TLS_DIR` and `MOKV_CLUSTER_KEY_FILE` if a flag or the config file gives the node its
/// certificate. Operators export these variables for the client commands, and may start a node from the same shell.
pub(super) fn without_variables_of_commands(layers: &[Layer]) -> Vec<Layer> {
    let is_variable = |value: &Value| value.place.starts_with("MOKV_");
    let has_own = |name| layers.iter().any(|layer| layer.get(name).is_some_and(|value| !is_variable(value)));
    let is_replaced = |name: &str| {
        // `tls-dir` can still supply the CA and the gossip key beside `tls-cert-file`.
        SHARED_WITH_COMMANDS.into_iter().any(has_own) || (name == "cluster-key-file" && has_own("tls-cert-file"))
    };
    let mut layers = layers.to_vec();
    for layer in &mut layers {
        layer
            .values
            .retain(|name, value| !(SHARED_WITH_COMMANDS.contains(name) && is_variable(value) && is_replaced(name)));
    }
    layers
}

/// Returns true if the variable's name has several words, all of which occur in the names of settings. An operator who
/// sets `MOKV_VOTERS_MAX` or `MOKV_LOG_FILE` expects an effect.
fn has_only_words_of_settings(variable: &str) -> bool {
    let known = || SETTINGS.iter().flat_map(|setting| setting.name.split('-'));
    let words: Vec<&str> = variable.split('_').skip(1).collect();
    words.len() > 1 && words.iter().all(|word| known().any(|known| known.eq_ignore_ascii_case(word)))
}

/// Returns true if the variable looks like one that Kubernetes injects for a Service (`enableServiceLinks`).
pub(super) fn is_service_link(name: &str, text: &str) -> bool {
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| text.starts_with(scheme));
    let of_one_port =
        name.rsplit_once("_PORT_").is_some_and(|(_, port)| port.starts_with(|c: char| c.is_ascii_digit()));
    is_url || of_one_port || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT")
}

pub(super) fn unknown(kind: &'static str, name: &str, place: &str, known: impl Iterator<Item = String>) -> ConfigError {
    // Ignore the common `MOKV_` prefix, which would make all variable names look similar.
    let own_part = |name: &str| name.trim_start_matches("MOKV_").to_owned();
    let near = known.map(|known| (strsim::jaro_winkler(&own_part(name), &own_part(&known)), known));
    let nearest =
        near.filter(|(nearness, _)| *nearness > NEAR).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name);
    ConfigError::Unknown { kind, name: name.to_owned(), place: place.to_owned(), nearest }
}

/// Parses a config file as a flat YAML mapping. Scalars are kept as text, so `node-name: 007` yields `007` instead of
/// `7`.
struct YamlReader<'a> {
    events: Parser<'a, StrInput<'a>>,
    file: &'a str,
}

impl<'a> YamlReader<'a> {
    fn read(mut self) -> Result<Layer, ConfigError> {
        let mut layer = Layer::default();
        loop {
            match self.next()? {
                (Event::StreamStart | Event::DocumentStart(_), _) => {}
                (Event::MappingStart(..), _) => break,
                // The file is empty or contains only comments.
                (Event::StreamEnd, _) => return Ok(layer),
                (Event::Scalar(text, ..), _) if text.is_empty() || text == "~" => return Ok(layer),
                (_, span) => return Err(self.wrong(&span, "expected one setting per line, such as `rpc-port: 8400`")),
            }
        }
        loop {
            match self.next()? {
                (Event::Scalar(key, ..), span) => self.read_setting(&mut layer, &key, &span)?,
                (Event::MappingEnd, _) => break,
                (_, span) => return Err(self.wrong(&span, "a key must be the name of a setting")),
            }
        }
        loop {
            match self.next()? {
                (Event::DocumentEnd, _) => {}
                (Event::StreamEnd, _) => return Ok(layer),
                (_, span) => {
                    return Err(self.wrong(&span, "found a second YAML document; put all settings in one document"));
                }
            }
        }
    }

    fn read_setting(&mut self, layer: &mut Layer, key: &str, span: &Span) -> Result<(), ConfigError> {
        let place = self.place(span);
        let Some(setting) = Setting::named(key) else {
            return Err(unknown("key", key, &place, SETTINGS.iter().map(|setting| setting.name.to_owned())));
        };
        if layer.get(setting.name).is_some() {
            return Err(self.wrong(span, &format!("`{key}` is set more than once")));
        }
        let text = match self.next()? {
            // In YAML, `~` means null.
            (Event::Scalar(text, ..), _) if text == "~" => String::new(),
            (Event::Scalar(text, ..), _) => text.into_owned(),
            (Event::SequenceStart(..), _) if setting.is_list => self.read_list(key)?,
            (_, span) if setting.is_list => return Err(self.wrong(&span, &format!("`{key}` takes a list of strings"))),
            (_, span) => return Err(self.wrong(&span, &format!("`{key}` takes a single value"))),
        };
        layer.insert(setting, text, format!("`{key}` in {place}"));
        Ok(())
    }

    fn read_list(&mut self, key: &str) -> Result<String, ConfigError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::Scalar(item, ..), _) => items.push(item.into_owned()),
                (Event::SequenceEnd, _) => return Ok(items.join(",")),
                (_, span) => return Err(self.wrong(&span, &format!("`{key}` takes a list of strings"))),
            }
        }
    }

    fn next(&mut self) -> Result<(Event<'a>, Span), ConfigError> {
        match self.events.next() {
            Some(Ok(event)) => Ok(event),
            Some(Err(error)) => Err(self.error(error.marker().line(), error.info())),
            None => Err(self.error(1, "unexpected end of file")),
        }
    }

    fn place(&self, span: &Span) -> String {
        format!("{} line {}", self.file, span.start.line())
    }

    fn wrong(&self, span: &Span, reason: &str) -> ConfigError {
        self.error(span.start.line(), reason)
    }

    fn error(&self, line: usize, reason: &str) -> ConfigError {
        ConfigError::File { file: self.file.to_owned(), line, reason: reason.to_owned() }
    }
}

/// Splits a comma-separated list, trimming whitespace and skipping empty items.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Parses a comma-separated list of `host:port` addresses.
pub(super) fn parse_addresses(text: &str) -> Result<Vec<String>, String> {
    split_list(text).map(|item| item.parse().map(|address: units::HostPort| address.to_string())).collect()
}
