//! The dashboard, compiled into the binary: one page, its style and its scripts.
//!
//! The files need no token, because they contain no data. The scripts send requests with the token
//! that the user enters.

use axum::{
    Router,
    http::header,
    response::{IntoResponse, Response},
    routing::get,
};

const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";
const JAVASCRIPT_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";

/// Expands to the URL path, content type and source text of one dashboard script.
macro_rules! script {
    ($name:literal) => {
        (
            concat!("/dashboard/", $name),
            JAVASCRIPT_CONTENT_TYPE,
            include_str!(concat!("dashboard/", $name)),
        )
    };
}

/// The URL path, content type and content of every file of the dashboard.
const FILES: [(&str, &str, &str); 16] = [
    ("/", HTML_CONTENT_TYPE, include_str!("dashboard/index.html")),
    ("/dashboard/style.css", CSS_CONTENT_TYPE, include_str!("dashboard/style.css")),
    script!("activity.js"),
    script!("app.js"),
    script!("buckets.js"),
    script!("change.js"),
    script!("chart.js"),
    script!("element.js"),
    script!("events.js"),
    script!("keys.js"),
    script!("load.js"),
    script!("nodes.js"),
    script!("path.js"),
    script!("replicas.js"),
    script!("ring.js"),
    script!("value.js"),
];

/// Adds a route for each file.
pub(super) fn routes<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    FILES.into_iter().fold(router, |router, (path, kind, text)| {
        router.route(path, get(move || async move { file_response(kind, text) }))
    })
}

fn file_response(kind: &'static str, text: &'static str) -> Response {
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn file_name(path: &str) -> &str {
        path.rsplit('/').next().unwrap()
    }

    #[test]
    fn dashboard_files_match_their_references() {
        let here: BTreeSet<&str> = FILES.iter().map(|(path, ..)| file_name(path)).collect();
        let strings = FILES.iter().flat_map(|(_, _, text)| text.split('"'));
        // Only a relative path works under the prefix of a proxy.
        let names = strings.filter(|word| word.starts_with("./")).map(file_name);
        let used: BTreeSet<&str> = names.filter(|name| name.contains('.')).chain([""]).collect();
        assert_eq!(here, used);
    }

    #[test]
    fn dashboard_has_no_external_urls_or_inline_code() {
        for (path, _, text) in FILES {
            // The dashboard must not use these constructs, because its content security policy would
            // block them.
            for forbidden in [
                "https://",
                "innerHTML",
                "insertAdjacentHTML",
                "eval(",
                "<script>",
                "<style",
                " style=",
                " onclick=",
                "javascript:",
            ] {
                assert!(!text.contains(forbidden), "{forbidden} in {path}");
            }
        }
    }
}
