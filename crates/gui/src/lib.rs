//! The files of the web GUI, embedded in the binary.
//!
//! The GUI is plain JavaScript modules, without a build step or a dependency. It only reads the REST
//! API, and builds every element with DOM methods, so that no text is ever parsed as markup.

/// The name of the only page. The fragment of its URL selects the view.
pub const INDEX: &str = "index.html";

/// An embedded file.
#[derive(Debug, Clone, Copy)]
pub struct File {
    pub content_type: &'static str,
    pub contents: &'static str,
}

macro_rules! assets {
    ($name:expr, $($content_type:literal: $($file:literal)*;)*) => {
        match $name {
            $($($file => Some(File { content_type: $content_type, contents: include_str!(concat!("../assets/", $file)) }),)*)*
            _ => None,
        }
    };
}

/// Returns the file with this name.
pub fn file(name: &str) -> Option<File> {
    assets! {
        name,
        "text/html; charset=utf-8": "index.html";
        "text/css; charset=utf-8": "style.css";
        "image/svg+xml": "icon.svg";
        "text/javascript; charset=utf-8":
            "app.js" "api.js" "diagnose.js" "dom.js" "graph.js" "history.js" "overview.js" "resources.js" "yaml.js";
    }
}
