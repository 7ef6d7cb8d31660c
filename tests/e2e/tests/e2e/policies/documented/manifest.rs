//! Finds the manifests in `examples/` and in the guides.

use std::collections::BTreeMap;
use std::path::Path;

use higuma_e2e::*;

use crate::policies::files;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The text of each manifest by its ID, which is the file name of an example, or `GUIDE.md#HEADING` for a code block.
/// Further blocks below the same heading end with `/2`, `/3` and so on.
pub(super) type Manifests = BTreeMap<String, String>;

pub(super) fn find_all() -> Result<Manifests> {
    let mut manifests = Manifests::new();
    for directory in ["examples", "docs/guides"] {
        for path in files(Path::new(ROOT).join(directory))? {
            let name = path.file_name().context("no file name")?.display().to_string();
            let text = std::fs::read_to_string(&path).context(name.clone())?;
            if name.ends_with(".md") {
                manifests.extend(find_in_guide(&name, &text));
            } else {
                manifests.insert(name, text);
            }
        }
    }
    Ok(manifests)
}

/// Returns every YAML block, and every other block that contains a resource.
fn find_in_guide(name: &str, text: &str) -> Manifests {
    let mut manifests = Manifests::new();
    let mut section = name.to_owned();
    let mut count = 0;

    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line.starts_with('#') {
            let heading = line.trim_start_matches('#').trim();
            section = format!("{name}#{}", heading.to_lowercase().replace(' ', "-"));
            count = 0;
        }
        let Some((indent, language)) = line.split_once("```") else { continue };

        let mut block = String::new();
        for line in lines.by_ref().take_while(|line| line.trim() != "```") {
            block.push_str(line.strip_prefix(indent).unwrap_or(line));
            block.push('\n');
        }

        let has_resource =
            block.lines().any(|line| line.starts_with("type: ") || line.starts_with("kind: "));
        if language == "yaml" || has_resource {
            count += 1;
            let id = if count == 1 { section.clone() } else { format!("{section}/{count}") };
            assert!(manifests.insert(id, block).is_none(), "{section} is ambiguous");
        }
    }
    manifests
}

#[test]
fn finds_indented_blocks_and_scripts() {
    let guide = "## Two words\n  ```yaml\n  # No heading\n  a: 1\n  ```\n```sh\nls\n```\n```sh\ntype: Mesh\n```\n";
    let expected =
        json!({"a.md#two-words": "# No heading\na: 1\n", "a.md#two-words/2": "type: Mesh\n"});
    assert_eq!(json!(find_in_guide("a.md", guide)), expected);
}
