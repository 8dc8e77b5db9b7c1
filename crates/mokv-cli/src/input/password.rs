//! Reads passwords from a hidden terminal prompt or from standard input.

use std::io::{self, BufRead, BufReader, IsTerminal, Read};

use super::text::decode;
use crate::exit::Failure;

/// Prompts for a user's login password. Fails if standard input is not a terminal.
pub(crate) fn ask(user: &str) -> Result<String, Failure> {
    match io::stdin().is_terminal() {
        true => prompt(&format!("Password for {user}: ")),
        false => Err(Failure::usage(format!("no password given for {user}: set MOKV_PASSWORD"))),
    }
}

/// Reads a new password. Prompts twice on a terminal, and otherwise reads one line from standard input.
pub fn choose(user: &str) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        return read(io::stdin());
    }
    let password = prompt(&format!("New password for {user}: "))?;
    if prompt("Repeat the password: ")? != password {
        return Err(Failure::usage("the passwords do not match: nothing was changed"));
    }
    not_empty(password)
}

/// Reads a new password from the first line of `input`.
pub fn read(input: impl Read) -> Result<String, Failure> {
    not_empty(first_line(input)?)
}

fn not_empty(password: String) -> Result<String, Failure> {
    match password.is_empty() {
        true => Err(Failure::usage("the password must not be empty: enter a password or use --no-password")),
        false => Ok(password),
    }
}

/// Reads and decodes the first line of `input` without waiting for EOF.
fn first_line(input: impl Read) -> Result<String, Failure> {
    let mut line = Vec::new();
    BufReader::new(decode(input))
        .read_until(b'\n', &mut line)
        .map_err(|error| Failure::error(format!("can't read the password: {error}")))?;
    let text = String::from_utf8_lossy(&line);
    match text.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        true => Err(Failure::usage("the password is not valid UTF-8: save the password file as UTF-8")),
        false => Ok(text.split(['\r', '\n']).next().unwrap_or_default().to_owned()),
    }
}

fn prompt(text: &str) -> Result<String, Failure> {
    rpassword::prompt_password(text)
        .map_err(|error| Failure::error(format!("can't read the password from the terminal: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_password_in_any_supported_encoding() {
        let utf16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            mark.into_iter().chain("größer\r\n".encode_utf16().flat_map(bytes)).collect()
        };
        for saved in [
            "größer".as_bytes().to_vec(),
            "größer\nmore".into(),
            "größer\r\n".into(),
            "größer\rmore".into(),
            "\u{feff}größer\n".into(),
            utf16([0xff, 0xfe], u16::to_le_bytes),
            utf16([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(first_line(&saved[..]).expect("a password"), "größer", "{saved:?}");
        }
        // In UTF-16, one byte of this letter equals a line feed.
        assert_eq!(first_line(&b"\xfe\xff\0a\x4e\n\0b\0\n"[..]).expect("a password"), "a上b");
        assert!(first_line(&b"gr\xfc\n"[..]).is_err() && first_line(&b"a\0b\0\n"[..]).is_err());
    }
}
