//! Lists the value that each setting has in the end, and where it was set.

use super::Config;
use super::layer::{self, Layer};
use super::settings::SETTINGS;

/// The effective value of a setting after all configuration sources have been merged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effective {
    /// Name of the setting.
    pub name: &'static str,
    /// Value of the setting, or an empty string if it is unset.
    pub value: String,
    /// The flag, environment variable or config file line that set the value, or `default`.
    pub source: String,
}

impl Config {
    /// Returns the effective value and source of every setting. `layers` must be the layers that this configuration was
    /// built from.
    pub fn settings(&self, layers: &[Layer]) -> Vec<Effective> {
        let layers = layer::without_variables_of_commands(layers);
        let settings = SETTINGS.iter().map(|setting| {
            let name = setting.name;
            let given = layers.iter().find_map(|layer| layer.get(name));
            let (value, source) = match given {
                Some(value) => (value.text.clone(), value.place.clone()),
                None => (setting.default.map_or_else(|| self.derived(name), str::to_owned), "default".into()),
            };
            let value = if name == "encrypt-key" && given.is_some() { "(not shown)".into() } else { value };
            Effective { name, value, source }
        });
        settings.collect()
    }

    /// Returns the computed value of a setting that has no fixed default.
    fn derived(&self, name: &str) -> String {
        match name {
            "data-dir" => self.data_dir.display().to_string(),
            "node-name" => self.node_name.clone(),
            "advertise-addr" => self.advertise_addr.clone(),
            "advertise-gossip-addr" => self.advertise_gossip_addr.clone(),
            "rpc-listen" => self.rpc_listen.join(","),
            "metrics-listen" => self.metrics_listen.join(","),
            "memory-budget" => self.memory_budget.map_or_else(String::new, |bytes| bytes.to_string()),
            "memory-quota" => self.memory.quota.or(self.default_quota()).unwrap_or(0).to_string(),
            "history-size" => self.memory.history.to_string(),
            "max-key-bytes" => self.max_key_bytes.to_string(),
            "max-value-bytes" => self.max_value_bytes.to_string(),
            _ => String::new(),
        }
    }
}
