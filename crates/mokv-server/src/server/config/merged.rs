//! Looks up a setting in all layers, and parses it by its type.

use std::time::Duration;

use mokv_base::types::units;

use super::DURATION_MAX;
use super::error::ConfigError;
use super::layer::{self, Layer};
use super::settings::Setting;
use super::values::size_within;

/// A merged view of the configuration layers. The first layer that defines a setting wins.
pub(super) struct Layers<'a> {
    pub(super) layers: &'a [Layer],
    pub(super) defaults: &'a Layer,
}

impl Layers<'_> {
    pub(super) fn get(&self, name: &str) -> Option<&layer::Value> {
        self.layers.iter().chain([self.defaults]).find_map(|layer| layer.get(name))
    }

    /// Returns whether the operator has set this setting.
    pub(super) fn is_given(&self, name: &str) -> bool {
        self.layers.iter().any(|layer| layer.get(name).is_some())
    }

    pub(super) fn optional<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ConfigError> {
        debug_assert!(Setting::named(name).is_some(), "no setting is called {name}");
        let Some(value) = self.get(name) else { return Ok(None) };
        if value.text.is_empty() {
            return Err(self.invalid(name, "the value is empty: provide a value or omit the setting".to_owned()));
        }
        parse(&value.text).map(Some).map_err(|reason| ConfigError::Invalid { place: value.place.clone(), reason })
    }

    pub(super) fn required<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        self.optional(name, parse)?.ok_or_else(|| self.invalid(name, "a value is required".to_owned()))
    }

    pub(super) fn duration(&self, name: &str, min: Duration) -> Result<Duration, ConfigError> {
        self.duration_up_to(DURATION_MAX, name, min)
    }

    fn duration_up_to(&self, max: Duration, name: &str, min: Duration) -> Result<Duration, ConfigError> {
        self.required(name, |text| match units::parse_duration(text)? {
            duration if (min..=max).contains(&duration) => Ok(duration),
            _ => {
                let (min, max) = (units::write_duration(min), units::write_duration(max));
                Err(format!("{text} is out of range: expected {min} to {max}"))
            }
        })
    }

    /// Parses a duration that must include a unit, unless it is 0. A bare number would mean seconds, but a user would mean
    /// milliseconds for a heartbeat, and days for a backup.
    pub(super) fn duration_with_unit(&self, name: &str, min: Duration, max: Duration) -> Result<Duration, ConfigError> {
        self.required(name, |text| match text.trim().parse::<f64>() {
            Ok(number) if number > 0.0 => {
                Err(format!("{text:?} has no unit: write {0}ms, {0}s, {0}m, {0}h or {0}d", text.trim()))
            }
            _ => Ok(()),
        })?;
        self.duration_up_to(max, name, min)
    }

    pub(super) fn size(&self, name: &str, min: u64, max: u64) -> Result<u64, ConfigError> {
        self.required(name, |text| size_within(text, min, max))
    }

    /// Parses a key or value size limit, which must be between 1 and `bytes_max`.
    pub(super) fn bound(&self, name: &str, bytes_max: usize) -> Result<Option<usize>, ConfigError> {
        self.optional(name, |text| {
            let bytes = usize::try_from(units::parse_size(text)?).unwrap_or(usize::MAX);
            match bytes {
                0 => Err("the limit must be at least 1 byte".into()),
                _ if bytes > bytes_max => Err(format!(
                    "{text} exceeds the {bytes_max} bytes that fit in a request: increase max-request-bytes"
                )),
                _ => Ok(bytes),
            }
        })
    }

    pub(super) fn invalid(&self, name: &str, reason: String) -> ConfigError {
        let place = self.get(name).map_or_else(|| name.to_owned(), |value| value.place.clone());
        ConfigError::Invalid { place, reason }
    }
}
