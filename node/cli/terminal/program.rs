//! The name of this program, in commands that it prints or reads.

use std::{
    env,
    ffi::OsString,
    path::{Component, Path, PathBuf},
};

use quorate_view::quoting::quote_shell_argument;

/// Returns the path of this program, as the user can type it in the current directory.
pub(crate) fn program_path() -> String {
    let typed = env::args_os().next().map(PathBuf::from);
    let typed = typed.unwrap_or_else(|| PathBuf::from("quorate"));
    let here = env::current_dir().unwrap_or_default();
    quote_shell_argument(relative_program_path(&typed, &here).as_os_str().as_encoded_bytes())
}

fn relative_program_path(typed: &Path, here: &Path) -> PathBuf {
    match typed.strip_prefix(here) {
        // Prefix a bare file name with `./`, or a shell would search for it in PATH.
        Ok(path) if path.components().count() == 1 => Path::new(".").join(path),
        Ok(path) if !here.as_os_str().is_empty() => path.to_owned(),
        Ok(_) | Err(_) => typed.to_owned(),
    }
}

/// Whether a word is the name of this program, with or without a path.
pub(crate) fn is_program_name(word: &OsString) -> bool {
    let last = Path::new(word).components().next_back();
    matches!(last, Some(Component::Normal(name)) if name == "quorate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_path_is_relative_to_current_directory() {
        let here = Path::new("/home/anna/quorate");
        for (typed, shown) in [
            ("quorate", "quorate"),
            ("target/release/quorate", "target/release/quorate"),
            ("/home/anna/quorate/target/release/quorate", "target/release/quorate"),
            ("/home/anna/quorate/quorate", "./quorate"),
            ("/usr/bin/quorate", "/usr/bin/quorate"),
        ] {
            assert_eq!(relative_program_path(Path::new(typed), here), Path::new(shown));
        }
    }
}
