//! Turns keys into environment variables, and decides which of them a key may set.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clap::Args;

use crate::output::pair::line_key;

/// Linux limits each variable to this many bytes, including its name, the `=` and a final NUL.
const VARIABLE_BYTES_MAX: usize = 128 << 10;

/// Variables that make a loader, a shell or an interpreter run other code, or that redirect or unprotect connections.
/// A trailing `*` matches any ending.
const PROTECTED: &str = "\
    PATH HOME SHELL TMPDIR XDG_* MOKV_* \
    LD_* DYLD_* GLIBC_TUNABLES GCONV_PATH LOCPATH NLSPATH MALLOC_* HOSTALIASES RESOLV_HOST_CONF RES_OPTIONS LOCALDOMAIN \
    ENV BASH_* BASHOPTS SHELLOPTS IFS PS4 CDPATH FPATH GLOBIGNORE PROMPT_COMMAND ZDOTDIR \
    EDITOR VISUAL PAGER BROWSER LESSOPEN LESSCLOSE SSH_ASKPASS GIT_* \
    PYTHON* PERL* RUBY* GEM_HOME GEM_PATH BUNDLE_* NODE_OPTIONS NODE_PATH NODE_REPL_* NPM_CONFIG_* BUN_OPTIONS \
    CLASSPATH JAVA_HOME JAVA_OPTS JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS _JAVA_OPTIONS OPENJ9_* IBM_JAVA_* \
    DOTNET_STARTUP_HOOKS DOTNET_ROOT DOTNET_ADDITIONAL_DEPS CORECLR_* COMPLUS_* MONO_* \
    PHPRC PHP_INI_SCAN_DIR LUA_* TCLLIBPATH AWKPATH AWKLIBPATH R_PROFILE* R_LIBS* ERL_* ELIXIR_ERL_OPTIONS GODEBUG \
    GOFLAGS R_ENVIRON* JULIA_* GUILE_* GTK_MODULES GTK_PATH GIO_* QT_PLUGIN_PATH KUBECONFIG KRB5_CONFIG CURL_HOME WGETRC PIP_* \
    OPENSSL_* SSL_CERT_* SSLKEYLOGFILE CURL_CA_BUNDLE REQUESTS_CA_BUNDLE NODE_EXTRA_CA_CERTS NODE_TLS_REJECT_UNAUTHORIZED \
    HTTP_PROXY HTTPS_PROXY ALL_PROXY";

/// The options that decide how keys become variables.
#[derive(Debug, Default, Args)]
pub(super) struct Naming {
    /// Write the names in upper case, so that app/db/host becomes DB_HOST
    #[arg(long)]
    upcase: bool,

    /// Remove the line breaks at the end of each value, which the files of `mokv sync` usually have
    #[arg(long)]
    trim: bool,

    /// Let keys replace inherited variables, except those that loaders and interpreters obey
    #[arg(long = "override")]
    overrides: bool,

    /// Let a key set this variable, even if it is inherited or protected. Can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    allow: Vec<String>,
}

/// The variables that the keys set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Variables {
    pub(super) values: BTreeMap<String, Bytes>,
    /// One warning for each key that was left out, or whose value ends in a line break.
    pub(super) warnings: BTreeSet<String>,
    /// The last revision at which the keys could not be turned into environment variables. It is stored so that the
    /// warning is printed only once per revision.
    pub(super) ignored: Option<u64>,
}

impl Naming {
    /// Turns `keys` into environment variables. Fails if no variable can hold a value, or if two keys get the same name.
    pub(super) fn variables(
        &self,
        prefix: &str,
        keys: &BTreeMap<String, Bytes>,
        is_inherited: impl Fn(&str) -> bool,
    ) -> Result<Variables, String> {
        let (mut variables, mut sources) = (Variables::default(), BTreeMap::new());
        // Consul marks a folder with an empty key that ends in a slash.
        for (rest, value) in
            keys.iter().filter(|(rest, value)| !(value.is_empty() && (rest.is_empty() || rest.ends_with('/'))))
        {
            let (key, name) = (line_key(&format!("{prefix}{rest}")).into_owned(), self.name(rest));
            let refusal = match &name {
                name if name.is_empty() => Some("it has no name after the prefix".into()),
                name if self.allow.contains(name) => None,
                name if is_protected(name) => {
                    Some(format!("{name} can change what a program runs or trusts. To set it, use --allow {name}"))
                }
                name if is_inherited(name) && !self.overrides => {
                    Some(format!("{name} is already set. To replace it, use --allow {name} or --override"))
                }
                _ => None,
            };
            if let Some(why) = refusal {
                variables.warnings.insert(format!("skipped the key {key}: {why}"));
            } else if value.contains(&0) {
                return Err(format!("the value of {key} has a NUL byte, which a variable cannot hold"));
            } else if name.len() + value.len() + 2 > VARIABLE_BYTES_MAX {
                return Err(format!(
                    "the value of {key} is too large for a variable, which holds 128 KiB: use `mokv pull`"
                ));
            } else if let Some(other) = sources.insert(name.clone(), key.clone()) {
                return Err(format!("the keys {other} and {key} would both set {name}: rename one"));
            } else {
                let end = value.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
                if end < value.len() && !self.trim {
                    variables
                        .warnings
                        .insert(format!("the value of {key} ends in a line break. To remove it, use --trim"));
                }
                variables.values.insert(name, if self.trim { value.slice(..end) } else { value.clone() });
            }
        }
        Ok(variables)
    }

    /// Returns the variable's name for a key without its prefix.
    fn name(&self, rest: &str) -> String {
        let name = rest.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = if name.starts_with(|c: char| c.is_ascii_digit()) { format!("_{name}") } else { name };
        if self.upcase { name.to_ascii_uppercase() } else { name }
    }
}

fn is_protected(name: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    // Most programs obey only the upper-case name, but proxies and npm's options also work in lower case.
    let name = if upper.ends_with("_PROXY") || upper.starts_with("NPM_") || upper.starts_with("COMPLUS_") {
        &upper
    } else {
        name
    };
    PROTECTED
        .split_whitespace()
        .any(|rule| rule.strip_suffix('*').map_or(name == rule, |start| name.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(naming: &Naming, keys: &[&str]) -> Result<Vec<String>, String> {
        let keys = keys.iter().map(|key| ((*key).to_owned(), Bytes::from("v"))).collect();
        let variables = naming.variables("app/", &keys, |name| name == "USER")?;
        assert_eq!(variables.values.len() + variables.warnings.len(), keys.len(), "no key is dropped silently");
        Ok(variables.values.into_keys().collect())
    }

    #[test]
    fn keys_set_neither_inherited_nor_protected_variables_unless_allowed() {
        let keys = ["", "LD/PRELOAD", "PATH", "USER", "db/host", "https_proxy", "path", "BASH_FUNC_ls%%", "2fa"];
        assert_eq!(names(&Naming::default(), &keys), Ok(vec!["_2fa".into(), "db_host".into(), "path".into()]));
        let upcase = Naming { trim: false, upcase: true, overrides: true, allow: vec!["LD_PRELOAD".into()] };
        assert_eq!(names(&upcase, &keys), Ok(["DB_HOST", "LD_PRELOAD", "USER", "_2FA"].map(String::from).into()));
    }

    #[test]
    fn refuses_what_an_environment_cannot_hold() {
        let naming = Naming::default();
        assert!(names(&naming, &["a-b", "a/b"]).is_err_and(|error| error.contains("app/a-b and app/a/b")));
        for value in [vec![0], vec![b'x'; VARIABLE_BYTES_MAX]] {
            let refused = naming.variables("app/", &BTreeMap::from([("A".into(), value.into())]), |_| false);
            assert!(refused.is_err_and(|error| error.contains("app/A")));
        }
    }
}
