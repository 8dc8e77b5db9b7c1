//! Prints a list of named values as a table, as tab-separated lines or as a JSON object.

use std::fmt::{self, Display};
use std::io;

use mokv_backup::offline::Founded;
use serde_json::{Map, Value};

use crate::output::{self, TableFormat};

/// An ordered list of named values. `Display` formats them on a single human-readable line.
#[derive(Debug, Default)]
pub struct Facts(Vec<Fact>);

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, Fact { name, text, .. }) in self.0.iter().enumerate() {
            write!(f, "{}{name} {text}", if number == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Fact {
    name: &'static str,
    /// The raw value, used for JSON and plain output.
    value: Value,
    /// The human-readable value, used for table output.
    text: String,
}

impl Facts {
    /// Adds a string field. Also use this for 64-bit IDs, which can lose precision as JSON numbers.
    pub fn fact(self, name: &'static str, text: impl Display) -> Self {
        let text = text.to_string();
        self.with(name, text.clone().into(), text)
    }

    /// Adds a numeric field.
    pub fn number(self, name: &'static str, number: u64) -> Self {
        self.with(name, number.into(), number.to_string())
    }

    /// Adds a size in bytes. Tables display it with a unit such as MiB.
    pub fn bytes(self, name: &'static str, bytes: u64) -> Self {
        self.with(name, bytes.into(), output::bytes(bytes))
    }

    fn with(mut self, name: &'static str, value: Value, text: String) -> Self {
        self.0.push(Fact { name, value, text });
        self
    }

    /// Prints the fields in the given format. Only the table format includes units.
    pub fn print(self, format: TableFormat) -> io::Result<()> {
        match format {
            TableFormat::Json => {
                let object: Map<String, Value> =
                    self.0.into_iter().map(|fact| (fact.name.to_owned(), fact.value)).collect();
                output::json(&object)
            }
            TableFormat::Plain => output::rows(["", ""], &self.rows(|fact| plain(&fact.value)), format),
            TableFormat::Table => output::rows(["FIELD", "VALUE"], &self.rows(|fact| fact.text.clone()), format),
        }
    }

    fn rows(&self, value: impl Fn(&Fact) -> String) -> Vec<[String; 2]> {
        self.0.iter().map(|fact| [fact.name.to_owned(), value(fact)]).collect()
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Adds the IDs and statistics of a newly restored or recovered cluster to `facts`.
pub fn founded(facts: Facts, made: &Founded) -> Facts {
    facts
        .fact("cluster_id", &made.cluster_id)
        .fact("node_id", made.node_id)
        .number("revision", made.revision)
        .number("keys", made.keys)
        .number("sessions", made.sessions)
        .fact("state_hash", made.state_hash)
}
