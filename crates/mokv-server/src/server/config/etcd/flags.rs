//! Reads etcd's flags from its command line, its `ETCD_*` variables or its configuration file.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser};

use super::known;
use crate::server::config::ConfigError;
use crate::server::config::layer::{self, Value};

/// etcd's flags, wherever they were set. [`EtcdFlags::translate`] turns them into settings.
#[derive(Debug, Default)]
pub struct EtcdFlags {
    pub(super) given: BTreeMap<String, Value>,
    /// The `ETCD_*` variables that are not flags.
    pub(super) other_variables: Vec<String>,
}

impl EtcdFlags {
    /// Reads the arguments and the environment variables. A flag takes precedence over its variable.
    ///
    /// # Errors
    ///
    /// Fails at a flag that etcd does not have, and at one that lacks its value.
    pub fn new(args: &[String], variables: impl IntoIterator<Item = (String, String)>) -> Result<Self, ConfigError> {
        let mut flags = Self::default();
        for (variable, text) in
            variables.into_iter().filter(|(name, text)| !text.is_empty() && !layer::is_service_link(name, text))
        {
            let name = match variable.strip_prefix("ETCD_") {
                Some(name) => name.to_ascii_lowercase().replace('_', "-"),
                None if variable == "ALLOW_NONE_AUTHENTICATION" => known::BITNAMI_IS_OPEN.into(),
                None => continue,
            };
            // Images often set ETCD_VERSION, which etcd does not read.
            match known::is_flag(&name) && name != "version" {
                true => drop(flags.given.insert(name, Value { text, place: variable })),
                false => flags.other_variables.push(variable),
            }
        }
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let invalid = |reason: &str| ConfigError::Invalid { place: arg.clone(), reason: reason.into() };
            let flag = arg.strip_prefix("--").or(arg.strip_prefix('-')).ok_or_else(|| invalid("expected a flag"))?;
            let (name, text) = flag.split_once('=').map_or((flag, None), |(name, text)| (name, Some(text)));
            check_name(name, "flag", "etcd's command line")?;
            let is_last_word = args.as_slice().first().is_none_or(|next| next.starts_with('-'));
            let text = match text {
                Some(text) => text,
                None if known::is_switch(name) || (known::is_experimental(name) && is_last_word) => "true",
                None => args.next().ok_or_else(|| invalid("this flag needs a value"))?,
            };
            flags.given.insert(name.to_owned(), Value { text: text.to_owned(), place: format!("--{name}") });
        }
        Ok(flags)
    }

    /// Returns the value of `--config-file`. As in etcd, that file replaces all other flags and variables.
    pub fn config_file(&self) -> Option<&str> {
        self.given.get("config-file").map(|file| file.text.as_str()).filter(|file| !file.is_empty())
    }

    /// Returns the flags and variables that are ignored because of `--config-file`.
    pub fn overridden(&self) -> Vec<&str> {
        let others = self.given.iter().filter(|(name, _)| !["config-file", "print"].contains(&name.as_str()));
        others.map(|(_, value)| value.place.as_str()).collect()
    }

    /// Returns whether a switch such as `--version` is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.given.get(name).is_some_and(|value| !known::is_off(&value.text))
    }

    /// Reads etcd's configuration file. `file` is its name, for messages.
    ///
    /// # Errors
    ///
    /// Fails if the file is malformed, or has a key that etcd does not have.
    pub fn from_yaml(text: &str, file: &str) -> Result<Self, ConfigError> {
        let wrong = |line, reason: &str| ConfigError::File { file: file.to_owned(), line, reason: reason.to_owned() };
        // The names of the open mappings, the key that awaits its value, and the items of an open list.
        let (mut sections, mut key, mut list) = (Vec::new(), None::<String>, None::<Vec<String>>);
        let mut flags = Self::default();
        for event in Parser::new_from_str(text) {
            let (event, span) = event.map_err(|error| wrong(error.marker().line(), error.info()))?;
            let line = span.start.line();
            let text = match (event, &mut list) {
                (Event::Scalar(item, ..), Some(items)) => {
                    items.push(item.into_owned());
                    continue;
                }
                (Event::SequenceEnd, Some(_)) => list.take().unwrap_or_default().join(","),
                (Event::Scalar(text, ..), None) if key.is_some() => text.into_owned(),
                (other, list) => {
                    match (other, list.is_some()) {
                        (Event::Scalar(name, ..), _) if !sections.is_empty() => key = Some(name.into_owned()),
                        (Event::SequenceStart(..), false) if key.is_some() => *list = Some(Vec::new()),
                        (Event::MappingStart(..), false) => sections.push(key.take().unwrap_or_default()),
                        (Event::MappingEnd, _) => drop(sections.pop()),
                        (Event::StreamStart | Event::StreamEnd | Event::DocumentStart(_) | Event::DocumentEnd, _) => {}
                        _ => return Err(wrong(line, "expected one of etcd's settings, such as `name: etcd-1`")),
                    }
                    continue;
                }
            };
            let key = key.take().unwrap_or_default();
            if ["", "~", "null"].contains(&text.as_str()) {
                continue;
            }
            let (name, place) =
                (flag_of(sections.last().map_or("", String::as_str), &key), format!("{file} line {line}"));
            check_name(&name, "key", &place)?;
            flags.given.insert(name, Value { text, place: format!("`{key}` in {place}") });
        }
        Ok(flags)
    }
}

/// Returns the name of the flag that a key in a section of the configuration file stands for.
fn flag_of(section: &str, key: &str) -> String {
    match (section, key) {
        ("client-transport-security", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        ("" | "client-transport-security", _) => key.to_owned(),
        ("peer-transport-security", _) => format!("peer-{key}"),
        ("socket-options", _) => format!("socket-{key}"),
        ("discovery-config", _) => key.to_owned(),
        _ => format!("{section}.{key}"),
    }
}

fn check_name(name: &str, kind: &'static str, place: &str) -> Result<(), ConfigError> {
    if known::is_flag(name) {
        Ok(())
    } else {
        Err(layer::unknown(kind, name, place, known::names().map(str::to_owned)))
    }
}
