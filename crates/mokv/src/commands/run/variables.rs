//! Turns keys into environment variables, and decides which of them a key may set.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::Args;
use mokv_cli::output::pair::line_key;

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

    /// Also remove the line breaks at the end of values that have several lines
    #[arg(long)]
    trim: bool,

    /// Let keys replace inherited variables, except those that loaders and interpreters obey
    #[arg(long = "override")]
    overrides: bool,

    /// Let a key set this variable, even if it is inherited or protected. Can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    allow: Vec<String>,

    /// Ignore the key that would set this variable. Can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    skip: Vec<String>,
}

/// The variables that the keys set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Variables {
    pub(super) values: BTreeMap<String, Bytes>,
    /// The last revision at which the keys could not be turned into environment variables. It is stored so that the
    /// warning is printed only once per revision.
    pub(super) ignored: Option<u64>,
}

impl Naming {
    /// Turns `keys` into environment variables. Fails if a key cannot set its variable, or if there are no keys.
    pub(super) fn variables(
        &self,
        prefix: &str,
        keys: &BTreeMap<String, Bytes>,
        inherited: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Variables, String> {
        let (mut variables, mut sources) = (Variables::default(), BTreeMap::new());
        // Consul marks a folder with an empty key that ends in a slash.
        for (rest, value) in
            keys.iter().filter(|(rest, value)| !(value.is_empty() && (rest.is_empty() || rest.ends_with('/'))))
        {
            let (key, name, value) =
                (line_key(&format!("{prefix}{rest}")).into_owned(), self.name(rest), self.trimmed(value));
            if self.skip.contains(&name) {
                continue;
            }
            self.check(&name, &value, inherited(&name)).map_err(|why| format!("the key {key} {why}"))?;
            if let Some(other) = sources.insert(name.clone(), key.clone()) {
                return Err(format!("the keys {other} and {key} would both set {name}: rename one"));
            }
            variables.values.insert(name, value);
        }
        if variables.values.is_empty() {
            return Err(format!("no key under {} sets a variable", line_key(prefix)));
        }
        Ok(variables)
    }

    /// Fails if a key must not or cannot set the variable `name`. The reason follows the key in a sentence.
    fn check(&self, name: &str, value: &[u8], inherited: Option<OsString>) -> Result<(), String> {
        let is_allowed = self.allow.iter().any(|allowed| allowed == name);
        let ways = format!("To set it, use --allow {name}. To ignore the key, use --skip {name}");
        if name.is_empty() {
            Err("has no name after the prefix: rename it, or use a shorter prefix".into())
        } else if !is_allowed && is_protected(name) {
            Err(format!("would set {name}, which can change what a program runs or trusts. {ways}"))
        } else if !is_allowed && !self.overrides && inherited.is_some_and(|old| old.as_bytes() != value) {
            Err(format!("would set {name}, which already has another value. {ways}"))
        } else if value.contains(&0) {
            Err("has a NUL byte in its value, which a variable cannot hold".into())
        } else if name.len() + value.len() + 2 > VARIABLE_BYTES_MAX {
            Err("is too large for a variable, which holds 128 KiB: use `mokv pull`".into())
        } else {
            Ok(())
        }
    }

    /// Removes the line breaks after a value of one line, because they only end the file that it came from.
    fn trimmed(&self, value: &Bytes) -> Bytes {
        let end = value.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        if self.trim || !value[..end].contains(&b'\n') { value.slice(..end) } else { value.clone() }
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
        let inherited = |name: &str| match name {
            "USER" => Some("root".into()),
            "SAME" => Some("v".into()),
            _ => None,
        };
        Ok(naming.variables("app/", &keys, inherited)?.values.into_keys().collect())
    }

    #[test]
    fn keys_set_neither_inherited_nor_protected_variables_unless_allowed() {
        let plain = names(&Naming::default(), &["db/host", "path", "2fa", "SAME"]);
        assert_eq!(plain, Ok(["SAME", "_2fa", "db_host", "path"].map(String::from).into()));
        for key in ["", "LD/PRELOAD", "PATH", "USER", "https_proxy", "BASH_FUNC_ls%%"] {
            let refused = names(&Naming::default(), &["db/host", key]);
            assert!(refused.is_err_and(|error| error.starts_with(&format!("the key app/{key} "))), "{key}");
        }
        let (allow, skip) = (vec!["LD_PRELOAD".into()], vec!["PATH".into()]);
        let upcase = Naming { trim: false, upcase: true, overrides: true, allow, skip };
        let keys = ["LD/PRELOAD", "path", "USER", "db/host"];
        assert_eq!(names(&upcase, &keys), Ok(["DB_HOST", "LD_PRELOAD", "USER"].map(String::from).into()));
        assert!(names(&upcase, &["path"]).is_err_and(|error| error.contains("no key under app/")));
    }

    #[test]
    fn a_value_of_one_line_loses_its_line_break() {
        for (trim, value, expected) in
            [(false, "a\n", "a"), (false, "a \r\n\r\n", "a "), (false, "a\nb\n", "a\nb\n"), (true, "a\nb\n", "a\nb")]
        {
            assert_eq!(Naming { trim, ..Naming::default() }.trimmed(&value.into()), expected);
        }
    }

    #[test]
    fn refuses_what_an_environment_cannot_hold() {
        let naming = Naming::default();
        assert!(names(&naming, &["a-b", "a/b"]).is_err_and(|error| error.contains("app/a-b and app/a/b")));
        for value in [vec![0], vec![b'x'; VARIABLE_BYTES_MAX]] {
            let refused = naming.variables("app/", &BTreeMap::from([("A".into(), value.into())]), |_| None);
            assert!(refused.is_err_and(|error| error.contains("app/A")));
        }
    }
}
