//! Creates the HTML report from the JSON of a run: one self-contained file.
//!
//! This module writes the parts that must be readable without scripts. `report.html` draws the rest
//! from the same results, which the page contains.

use std::fmt::Write as _;

use serde_json::Value;

use crate::units;

const TEMPLATE: &str = include_str!("report.html");

/// Returns the HTML page for the JSON of a run.
pub(crate) fn report_page(results: &Value) -> String {
    // In a script element only `<` needs escaping, since only a tag can end the element.
    let data = without_histograms(results.clone()).to_string().replace('<', "\\u003c");
    let title = format!("{} · workload {}", text(&results["target"]), text(&results["workload"]));
    let (before, rest) = TEMPLATE.split_once("{{summary}}").unwrap_or((TEMPLATE, ""));
    let (middle, after) = rest.split_once("{{data}}").unwrap_or((rest, ""));
    let (head, rest) = before.split_once("{{warnings}}").unwrap_or((before, ""));
    let before = [&head.replace("{{title}}", &escape(&title)), &*warnings(results), rest].concat();
    [&before, &*summary(results), middle, &*data, after].concat()
}

/// Returns the run's warnings, which include the failures of other stores.
fn warnings(results: &Value) -> String {
    let mut html = String::new();
    for warning in results["warnings"].as_array().into_iter().flatten() {
        let _ = write!(html, "<p class=warning><b>Warning: </b>{}.</p>", escape(&text(warning)));
    }
    html
}

/// Removes what only `merge` needs. It would make the page several times as large.
fn without_histograms(mut results: Value) -> Value {
    for second in results["series"].as_array_mut().into_iter().flatten() {
        second.as_object_mut().map(|second| second.remove("histograms"));
    }
    for other in results["also"].as_array_mut().into_iter().flatten() {
        *other = without_histograms(other.take());
    }
    results
}

/// Returns a page in the same style that shows an SVG image and preformatted text.
pub(crate) fn plot_page(title: &str, svg: &str, text: &str) -> String {
    let (head, _) = TEMPLATE.split_once("</header>").unwrap_or_default();
    format!(
        "{}</header>\n<section class=plot>\n{svg}\n</section>\n\
         <section class=plot><pre>{}</pre></section>\n</main>\n</body>\n</html>\n",
        head.replace("{{title}}", &escape(title)),
        escape(text)
    )
}

fn summary(results: &Value) -> String {
    let mut rows = String::new();
    let kinds = results["latency_us"].as_object();
    for (name, latency) in kinds.into_iter().flatten() {
        let cells = ["p50", "p90", "p99", "p999", "max"];
        let cells =
            cells.map(|cell| format!("<td>{}</td>", number(&latency[cell], units::latency)));
        let _ = write!(
            rows,
            "<tr><th scope=row>{}</th><td>{}</td>{}</tr>",
            escape(name),
            number(&latency["count"], units::count),
            cells.concat()
        );
    }
    let errors = results["errors"].as_object().into_iter().flatten();
    let errors =
        errors.map(|(code, count)| format!("{} {}", number(count, units::count), escape(code)));
    let errors = errors.reduce(|all, next| format!("{all}, {next}"));
    let errors = errors.as_deref().unwrap_or("none");
    let verified = if results["verified"] == true {
        let counts = ["lost", "stale", "duplicated", "resurrected"];
        let counts = counts.map(|name| format!("{} {name}", number(&results[name], units::count)));
        counts.join(", ")
    } else if results["lost"].as_u64().is_some_and(|lost| lost > 0) {
        format!("only partly checked: {} lost", number(&results["lost"], units::count))
    } else {
        "not verified".to_owned()
    };
    format!(
        "<table><caption>Latency</caption><thead><tr><th scope=col>operation</th>\
         <th scope=col>count</th><th scope=col>p50</th><th scope=col>p90</th>\
         <th scope=col>p99</th><th scope=col>p99.9</th><th scope=col>max</th></tr></thead>\
         <tbody>{rows}</tbody></table><p>Errors: {errors} · {verified}</p>\
         <h3>Command</h3><pre>{}</pre>",
        escape(&text(&results["command"]))
    )
}

fn number(value: &Value, format: fn(u64) -> String) -> String {
    value.as_u64().map_or_else(|| "–".to_owned(), format)
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn losses_are_readable_without_scripts() {
        let results = json!({ "verified": false, "lost": 67, "warnings": ["a <store> failed"] });
        let page = report_page(&results);
        let (readable, _) = page.split_once("<script").unwrap();
        assert!(readable.contains("67 lost") && readable.contains("a &lt;store&gt; failed"));
    }

    #[test]
    fn html_report_is_self_contained_and_escaped() {
        let results = json!({
            "target": "quorate", "workload": "a", "errors": {}, "verified": false,
            "command": "bench </script> --x",
            "latency_us": { "get": { "p50": 1200, "count": 3 } },
            "series": [{ "at": 1.0, "ops_per_second": 4321.0 }],
        });
        let page = report_page(&results);
        assert!(page.contains("\"ops_per_second\":4321.0"));
        assert!(page.contains("<td>1.20 ms</td>") && page.contains("&lt;/script&gt;"));
        assert_eq!(page.matches("</script>").count(), 2, "its own two scripts");
        for external in ["src=", "href=\"http", "@import", "{{"] {
            assert!(!page.contains(external), "{external}");
        }
    }
}
