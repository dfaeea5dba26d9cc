//! Reads keys and values from the command line, a file or stdin.

use std::{
    ffi::{OsStr, OsString},
    io::Read as _,
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::builder::{OsStringValueParser, TypedValueParser};
use quorate_view::text_formats::unhex;

use crate::failure::Failure;

/// The encoding of key and value on the command line.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ArgumentEncoding {
    /// Key, sort key and value are written in hex.
    #[arg(long, conflicts_with = "base64")]
    hex: bool,
    /// Key, sort key and value are written in base64.
    #[arg(long)]
    base64: bool,
}

/// Where a value comes from.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ValueSourceArgs {
    #[command(flatten)]
    pub(crate) encoding: ArgumentEncoding,
    /// Read the value from a file, `-` for stdin.
    #[arg(long)]
    file: Option<PathBuf>,
}

impl ArgumentEncoding {
    /// Decodes an argument. The bytes need not be UTF-8.
    pub(crate) fn decode_argument(&self, text: &OsStr) -> Result<Vec<u8>, Failure> {
        if self.hex {
            let bytes = text.to_str().and_then(unhex);
            return bytes.ok_or_else(|| {
                Failure::usage(format!("{:?} is not hex", text.display().to_string()))
            });
        }
        if self.base64 {
            let bytes = STANDARD.decode(text.as_bytes());
            return bytes.map_err(|_| {
                Failure::usage(format!("{:?} is not base64", text.display().to_string()))
            });
        }
        Ok(text.as_bytes().to_vec())
    }
}

impl ValueSourceArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self, text: Option<&OsStr>) -> bool {
        let file = self.file.as_ref().map(|path| path.as_os_str());
        text == Some(OsStr::new("-")) || file == Some(OsStr::new("-"))
    }

    /// The value, from the argument, a file or stdin.
    pub(crate) fn read_value(&self, text: Option<&OsStr>) -> Result<Vec<u8>, Failure> {
        match (text, &self.file) {
            (Some(text), None) if text == "-" => read_stdin(),
            (Some(text), None) => self.encoding.decode_argument(text),
            (None, Some(path)) if path.as_os_str() == "-" => read_stdin(),
            (None, Some(path)) => std::fs::read(path)
                .map_err(|error| Failure::usage(format!("{}: {error}", path.display()))),
            (None, None) => Err(Failure::usage("a VALUE or --file is missing")),
            (Some(_), Some(_)) => Err(Failure::usage("give a VALUE or --file, not both")),
        }
    }
}

/// Parses a sort key or a range bound. It may begin with a hyphen, but must not look like an option.
/// Otherwise `--sort $UNSET --if-absent` would use `--if-absent` as the sort key.
pub(crate) fn non_option_value_parser() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|text: OsString| {
        if matches!(text.as_bytes(), [b'-', b'-', b'a'..=b'z', ..]) {
            return Err(
                "the value seems to be missing, because this looks like an option. If it is the \
                 value, encode it and use --hex",
            );
        }
        Ok(text)
    })
}

fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    std::io::stdin().lock().read_to_end(&mut bytes)?;
    Ok(bytes)
}
