//! Fuzzes the formats of `mokv import`. They are private, so their files are included by path.

#![no_main]
#![expect(dead_code, reason = "the included files also serve other commands")]

#[path = "../../crates/mokv-cli/src/input"]
mod input {
    pub mod text;
    pub mod typography;
}
#[path = "../../crates/mokv-cli/src/output"]
mod output {
    pub mod escape;
    pub mod pair;
}
#[path = "../../crates/mokv-cli/src/transfer"]
mod transfer {
    pub mod exported;
}

#[path = "../../crates/mokv-cli/src/import"]
mod import {
    mod env;
    mod format;
    mod json;
    mod record;
    mod table;

    use std::io::Cursor;

    use self::format::Format;

    pub fn read(data: &[u8]) {
        if let Ok(mut text) = crate::input::text::Text::read(Box::new(Cursor::new(data.to_vec()))) {
            drop(Format::recognise(&mut text.reader));
        }
        for format in [Format::Jsonl, Format::Json, Format::Csv, Format::Env] {
            format.read(data, &mut |_| true);
        }
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| import::read(data));
