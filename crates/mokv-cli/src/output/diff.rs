//! Formats the difference between two values as a unified diff.

use std::time::Duration;

use similar::TextDiff;

/// Time after which the search for the shortest diff ends. The result is then longer, but still correct.
const SEARCH_MAX: Duration = Duration::from_secs(1);

/// Returns a diff of two values under the given names. `None` stands for a key that does not exist.
pub fn unified(names: [&str; 2], old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    let name = |name, value: Option<&[u8]>| if value.is_some() { name } else { "/dev/null" };
    format!("--- {}\n+++ {}\n{}", name(names[0], old), name(names[1], new), hunks(old, new))
}

/// Like [`unified`], without the two lines that name the values.
pub fn hunks(old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    let [old, new] = [old, new].map(Option::unwrap_or_default);
    match [old, new].map(|value| str::from_utf8(value).ok().filter(|text| !text.contains('\0'))) {
        _ if old == new => String::new(),
        [Some(old), Some(new)] => {
            let diff = TextDiff::configure().timeout(SEARCH_MAX).diff_lines(old, new);
            // Most short values have no final newline, so mention it only if the two differ in that.
            let differ_at_end = !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
            diff.unified_diff().missing_newline_hint(differ_at_end).to_string()
        }
        _ => format!("binary values differ: {} bytes before, {} bytes after\n", old.len(), new.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_changed_lines_and_summarizes_binary_values() {
        assert_eq!(unified(["a", "b"], None, Some(b"1")), "--- /dev/null\n+++ b\n@@ -0,0 +1 @@\n+1\n");
        assert_eq!(hunks(Some(b"x\ny\n"), Some(b"x\nz\n")), "@@ -1,2 +1,2 @@\n x\n-y\n+z\n");
        assert!(hunks(Some(b"x\n"), Some(b"x")).contains("No newline"));
        assert_eq!(hunks(Some(b"x"), Some(b"\xff\0")), "binary values differ: 1 bytes before, 2 bytes after\n");
    }
}
