//! Detects a prefix that takes more than the name that it spells, as `tenants/1` also takes `tenants/10/`.
//!
//! A prefix is ambiguous if it ends in a letter or digit, and its keys continue in different ways. `logs/202401` is not
//! ambiguous if all of its keys continue with a digit. A prefix is also ambiguous if it finds only folders with longer
//! names, as `tenants/1` does if tenant 1 has no keys.

use mokv_client::{Client, Error, KeyRange};

use crate::exit::Failure;
use crate::output::note;
use crate::output::pair::{line_key, line_key_of_bytes};

/// How a key continues after a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Continuation {
    /// The key is the prefix itself or is in its folder: `acme`, `acme/plan`, `acme:plan`.
    Folder,
    /// `acme-corp`, `acme.json`.
    Punctuation,
    /// `acme2`.
    Word,
}

impl Continuation {
    fn of(prefix: &str, key: &[u8]) -> Self {
        match key.get(prefix.len()) {
            None | Some(b'/' | b':') => Self::Folder,
            Some(next) if next.is_ascii() && !next.is_ascii_alphanumeric() => Self::Punctuation,
            Some(_) => Self::Word,
        }
    }
}

/// Returns whether `prefix` ends in a letter or digit, so that it also matches longer names.
pub fn is_open(prefix: &str) -> bool {
    prefix.ends_with(char::is_alphanumeric)
}

/// Fails if `keys`, which all begin with `prefix`, make the prefix ambiguous. A dry run only prints the reason.
pub fn check_keys<'a>(prefix: &str, keys: impl Iterator<Item = &'a [u8]>, dry_run: bool) -> Result<(), Failure> {
    let keys: Vec<_> = keys.collect();
    let (matches, them) = match find(prefix, keys.iter().copied()).map(|keys| keys.map(line_key_of_bytes)) {
        Some([own, neighbour]) => (format!("both {own} and {neighbour}"), "both"),
        None if !keys.is_empty() && keys.iter().all(|key| is_in_longer_folder(prefix, key)) => {
            (format!("only folders with longer names, such as that of {}", line_key_of_bytes(keys[0])), "them")
        }
        None => return Ok(()),
    };
    let reason = format!(
        "the prefix {} matches {matches}. End it with its separator, such as a slash, or use --raw-prefix to take {them}",
        line_key(prefix)
    );
    if !dry_run {
        return Err(Failure::refused(format!("nothing was changed, because {reason}")));
    }
    note(format_args!("a real run would be refused, because {reason}"));
    Ok(())
}

/// Like [`check_keys`], for the keys that are stored in `range`, whose prefix is `prefix`.
pub(crate) async fn check_stored(client: &Client, prefix: &str, range: KeyRange, dry_run: bool) -> Result<(), Failure> {
    if !is_open(prefix) {
        return Ok(());
    }
    match sample(client, prefix, range).await {
        Ok(keys) => check_keys(prefix, keys.iter().map(Vec::as_slice), dry_run),
        Err(error @ Error::PermissionDenied(_)) => Err(Failure::from(error).and(format_args!(
            "can't check whether {} matches longer names, so nothing was changed. End the prefix with its separator, \
             or use --raw-prefix",
            line_key(prefix)
        ))),
        Err(error) => Err(Failure::of_write(error)),
    }
}

/// Returns two keys that continue `prefix` in different ways, the more likely meant one first.
fn find<'a>(prefix: &str, mut keys: impl Iterator<Item = &'a [u8]>) -> Option<[&'a [u8]; 2]> {
    let first = keys.next().filter(|_| is_open(prefix))?;
    let mut both = [first, keys.find(|key| Continuation::of(prefix, key) != Continuation::of(prefix, first))?];
    both.sort_by_key(|key| Continuation::of(prefix, key));
    Some(both)
}

/// Returns whether `prefix` ends inside the name of one of the folders of `key`.
fn is_in_longer_folder(prefix: &str, key: &[u8]) -> bool {
    is_open(prefix)
        && Continuation::of(prefix, key) != Continuation::Folder
        && key.iter().skip(prefix.len()).any(|byte| matches!(byte, b'/' | b':'))
}

/// Returns one key of `range` for each character that follows `prefix`. All characters beyond ASCII count as one, so
/// the number of reads is bounded however many keys the range has.
async fn sample(client: &Client, prefix: &str, mut range: KeyRange) -> Result<Vec<Vec<u8>>, Error> {
    let mut keys = Vec::new();
    while let Some(pair) = client.list(range.clone()).keys_only().limit(1).await?.next().await? {
        let key = if pair.key_bytes.is_empty() { pair.key.into_bytes() } else { pair.key_bytes.to_vec() };
        let following = key.get(prefix.len()).copied();
        keys.push(key);
        let next = match following {
            None => '\0',
            Some(byte) if byte.is_ascii() => char::from(byte + 1),
            Some(_) => break,
        };
        range = range.from(format!("{prefix}{next}"));
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_finds_only_folders_with_longer_names_is_refused() {
        let table = [
            ("t/1", "t/10/a t/11/a", true),
            ("u:1", "u:10:a", true),
            ("acme", "acme-corp/a", true),
            ("t/1", "t/1/a/b", false),
            ("t/", "t/10/a", false),
            ("logs/202401", "logs/20240101 logs/20240131/a", false),
            ("t/1", "", false),
        ];
        for (prefix, keys, is_refused) in table {
            let checked = check_keys(prefix, keys.split_whitespace().map(str::as_bytes), false);
            assert_eq!(checked.is_err(), is_refused, "{prefix}: {keys}");
        }
    }

    #[test]
    fn a_prefix_is_ambiguous_if_its_keys_continue_in_different_ways() {
        let table = [
            ("t/1", "t/1/a t/1/b t/10/a", Some("t/1/a t/10/a")),
            ("t/1", "t/1 t/10", Some("t/1 t/10")),
            ("u:1", "u:10:a u:1:a", Some("u:1:a u:10:a")),
            ("acme", "acme-corp/a acme/a", Some("acme/a acme-corp/a")),
            ("job-1", "job-1-a job-10-a", Some("job-1-a job-10-a")),
            ("café", "café/a caféé/a", Some("café/a caféé/a")),
            ("t/1", "t/1 t/1/a t/1/b", None),
            ("t/", "t/ t/1/a t/10/a", None),
            ("", "/a b", None),
            ("logs/202401", "logs/20240101 logs/20240131/a", None),
            ("logs/2024", "logs/2024-01 logs/2024-02", None),
            ("t/1", "", None),
        ];
        for (prefix, keys, expected) in table {
            let found = find(prefix, keys.split_whitespace().map(str::as_bytes));
            assert_eq!(found.map(|both| both.join(&b' ')).as_deref(), expected.map(str::as_bytes), "{prefix}: {keys}");
        }
    }
}
