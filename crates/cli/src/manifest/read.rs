//! Input from files, directories and standard input.

use std::path::{Path, PathBuf};

use super::{Input, Source};

/// Maximum file size. A resource is at most 1 MiB; larger generated files should be split.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Maximum number of files in a directory tree.
const MAX_FILES: usize = 1_000;
/// Maximum directory depth. Guards against mistakes such as `-f /`.
const MAX_DEPTH: usize = 16;

/// Reads all inputs, collecting every error.
pub(crate) fn sources(inputs: Vec<Input>) -> Result<Vec<Source>, Vec<String>> {
    let mut sources = Vec::new();
    let mut errors = Vec::new();
    for input in inputs {
        let path = match input {
            Input::Fetched(source) => {
                sources.push(source);
                continue;
            }
            Input::Path(path) => path,
        };
        match expand(&path) {
            Ok(files) => {
                for file in files {
                    match source(&file) {
                        Ok(source) => sources.push(source),
                        Err(error) => errors.push(error),
                    }
                }
            }
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() { Ok(sources) } else { Err(errors) }
}

/// Returns a directory's manifests sorted by name, or the path itself if it is a file.
fn expand(path: &Path) -> Result<Vec<PathBuf>, String> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    collect(path, 0, &mut files)?;
    files.sort();
    if files.is_empty() {
        return Err(format!("{} contains no .yaml, .yml or .json file", path.display()));
    }
    Ok(files)
}

/// Collects manifests recursively. Skips hidden directories (`.git`) and symlinks to directories,
/// which could form a cycle.
fn collect(dir: &Path, depth: usize, files: &mut Vec<PathBuf>) -> Result<(), String> {
    let name = dir.display();
    if depth > MAX_DEPTH {
        return Err(format!(
            "directory {name} is nested {depth} levels deep (maximum {MAX_DEPTH})"
        ));
    }
    let read_error = |error: std::io::Error| format!("failed to read directory {name}: {error}");
    for entry in std::fs::read_dir(dir).map_err(read_error)? {
        let entry = entry.map_err(read_error)?;
        let path = entry.path();
        let hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if entry.file_type().map_err(read_error)?.is_dir() {
            if !hidden {
                collect(&path, depth + 1, files)?;
            }
            continue;
        }
        let manifest = path.extension().is_some_and(|e| e == "yaml" || e == "yml" || e == "json");
        if manifest && path.is_file() {
            files.push(path);
        }
        if files.len() > MAX_FILES {
            return Err(format!("{name} contains more than {MAX_FILES} files"));
        }
    }
    Ok(())
}

fn source(path: &Path) -> Result<Source, String> {
    let (name, bytes) = if path == Path::new("-") {
        let stdin = std::io::stdin().lock();
        ("standard input".to_owned(), higuma_files::read_stream(stdin, MAX_FILE_BYTES))
    } else {
        (path.display().to_string(), higuma_files::read(path, MAX_FILE_BYTES))
    };
    let bytes = bytes.map_err(|error| format!("failed to read {name}: {error}"))?;
    from_bytes(name, bytes)
}

/// Creates a source from UTF-8 bytes.
pub(super) fn from_bytes(name: String, bytes: Vec<u8>) -> Result<Source, String> {
    let text = String::from_utf8(bytes).map_err(|error| {
        format!("{name} is not UTF-8 text (byte {})", error.utf8_error().valid_up_to())
    })?;
    // Strip the byte order mark so that it does not become part of the first key.
    let text = text.strip_prefix('\u{feff}').map_or_else(|| text.clone(), str::to_owned);
    Ok(Source { name, text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_directories_recursively_in_name_order() {
        let dir = tempfile::tempdir().expect("tempdir");
        let file = |path: &str| {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().expect("parent")).expect("create directory");
            std::fs::write(path, "").expect("written");
        };
        for path in ["b.yaml", "a/z.json", "a/b/c.yml", "a.txt", ".git/x.yaml", "c/README"] {
            file(path);
        }
        std::os::unix::fs::symlink(dir.path(), dir.path().join("a/again")).expect("symlink");
        let found = expand(dir.path()).expect("files");
        let names: Vec<_> =
            found.iter().map(|path| path.strip_prefix(dir.path()).expect("below")).collect();
        assert_eq!(names, ["a/b/c.yml", "a/z.json", "b.yaml"].map(Path::new));
        let error = expand(&dir.path().join("c")).expect_err("none");
        assert!(error.contains("contains no .yaml"), "{error}");
        let deep = (0..20).map(|_| "d").collect::<Vec<_>>().join("/");
        file(&format!("{deep}/x.yaml"));
        let error = expand(dir.path()).expect_err("too deep");
        assert!(error.contains("maximum 16"), "{error}");
    }
}
