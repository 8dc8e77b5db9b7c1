//! The `--mode` option of commands that write files.

/// Parses file permissions in octal.
pub fn parse_mode(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777).ok_or("use three octal digits, such as 640")
}
