//! Serves the files of the web GUI. They are public: the GUI gets its data from the API, with the user's token.

use axum::response::{IntoResponse, Response};
use http::header;

use crate::error::ApiError;
use crate::routes::Call;

/// Allows only the GUI's own files, and no way to turn text into markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

pub(crate) async fn file(Call { params, parts, .. }: Call) -> Result<Response, ApiError> {
    let file = higuma_gui::file(params.name.as_deref().unwrap_or(higuma_gui::INDEX));
    let file = file.ok_or_else(|| ApiError::no_route(parts.uri.path()))?;
    let headers = [
        (header::CONTENT_TYPE, file.content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        // The files change with an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok((headers, file.contents).into_response())
}
