//! `higuma validate`: checks manifests without a control plane.

use higuma_model::{DEFAULT_MESH, printable};
use serde_json::{Value, json};

use crate::args::ValidateArgs;
use crate::failure::Failure;
use crate::manifest::{self, Checked, Diagnostic, Input, LoadOptions, Manifest, Validator};
use crate::output::{self, Format, note, print};

/// The checks that need a control plane's state.
const NOT_CHECKED: [&str; 3] = [
    "whether the mesh and the Secrets and backends that a document names exist",
    "whether that control plane accepts the resource from you",
    "how the change affects running proxies",
];

pub(crate) fn validate(args: &ValidateArgs) -> Result<(), Failure> {
    let report = Report::new(args);
    match args.output {
        Format::Table => report.lines().try_for_each(|line| print(printable(&line)))?,
        format => print(output::value(&report.to_json(), format)?)?,
    }
    if !report.passed {
        return Err(Failure::error(format!("validation failed: {}", report.summary())));
    }
    if args.output == Format::Table {
        print(report.summary())?;
        let list = NOT_CHECKED.join("\n  ");
        note(format!("Not checked offline (use `higuma apply --dry-run`):\n  {list}"));
    }
    Ok(())
}

struct Report {
    checked: Checked,
    /// Errors that belong to no document, such as an unreadable file.
    input_errors: Vec<String>,
    warnings: Vec<Diagnostic>,
    passed: bool,
}

impl Report {
    fn new(args: &ValidateArgs) -> Self {
        let (mut sources, mut input_errors) = (Vec::new(), Vec::new());
        for path in &args.file {
            match manifest::sources(vec![Input::Path(path.clone())]) {
                Ok(read) => sources.extend(read),
                Err(errors) => input_errors.extend(errors),
            }
        }
        let (mesh_flag, strict) = (args.mesh.as_deref(), !args.lenient);
        let options = LoadOptions { mesh_flag, default_mesh: DEFAULT_MESH, strict };
        let checked = manifest::check_sources(sources, options, Validator::Local);
        let checked = checked.map_err(|errors| input_errors.extend(errors)).unwrap_or_default();
        // A generator that printed nothing must not pass a pipeline.
        if input_errors.is_empty() && checked.documents() == 0 {
            input_errors.push("no documents to validate".to_owned());
        }
        let warnings: Vec<_> = checked.valid.iter().flat_map(Manifest::located_warnings).collect();
        let passed = input_errors.is_empty()
            && checked.errors.is_empty()
            && (warnings.is_empty() || !args.fail_on_warnings);
        Self { checked, input_errors, warnings, passed }
    }

    /// Returns one line per finding, in the format of compilers. Source lines are omitted, because
    /// they could put a Secret in a build log.
    fn lines(&self) -> impl Iterator<Item = String> {
        let levels = [
            ("note", &self.checked.skipped),
            ("warning", &self.warnings),
            ("error", &self.checked.errors),
        ];
        let located = levels.into_iter().flat_map(|(level, diagnostics)| {
            diagnostics.iter().map(move |diagnostic| {
                let position = diagnostic.source.position(diagnostic.location);
                let resource = diagnostic.resource.as_ref().map(|name| format!("{name}: "));
                let message = diagnostic.message();
                format!("{position}: {level}: {}{message}", resource.unwrap_or_default())
            })
        });
        located.chain(self.input_errors.iter().map(|error| format!("error: {error}")))
    }

    fn summary(&self) -> String {
        let errors = self.checked.errors.len() + self.input_errors.len();
        [
            (self.checked.documents(), "document"),
            (errors, "error"),
            (self.warnings.len(), "warning"),
        ]
        .map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }))
        .join(", ")
    }

    fn to_json(&self) -> Value {
        let list = |diagnostics: &[Diagnostic]| diagnostics.iter().map(to_json).collect::<Vec<_>>();
        let mut errors = list(&self.checked.errors);
        errors.extend(self.input_errors.iter().map(|error| json!({"message": error})));
        json!({
            "valid": self.passed,
            "documents": self.checked.documents(),
            "errors": errors,
            "warnings": list(&self.warnings),
            "skipped": list(&self.checked.skipped),
            "notChecked": NOT_CHECKED,
        })
    }
}

fn to_json(diagnostic: &Diagnostic) -> Value {
    json!({
        "file": diagnostic.source.name,
        "line": diagnostic.location.line,
        "column": diagnostic.location.column,
        "resource": diagnostic.resource,
        "field": diagnostic.field,
        "message": diagnostic.reason,
    })
}
