//! `metrics runbooks`: the page that the `runbook_url` of each alert points to.
//!
//! Prometheus serves it, so the link opens wherever the alert is shown, also while the cluster is down. The page is
//! rendered from the documentation, of whose Markdown only headings, paragraphs, lists, code spans and links are kept.

const SOURCES: [&str; 2] = [
    include_str!("../../../../docs/how-to/respond-to-alerts.md"),
    include_str!("../../../../docs/reference/conditions.md"),
];
const HEAD: &str = "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>Bulkhead runbooks</title>\n\
    <style>body { max-width: 50em; margin: auto; font: 16px/1.5 sans-serif } :target { background: #ffe680 }</style>\n";

/// Returns an HTML page with a section for each alert and each condition. Its ID is the name in lowercase.
pub(super) fn page() -> String {
    let sections = SOURCES.map(|source| source.find("\n## ").map_or("", |start| &source[start..]));
    let blocks = sections.iter().flat_map(|sections| sections.split("\n\n"));
    let body = String::from_iter(blocks.map(|text| block(text.trim())));
    format!("{HEAD}<h1>Bulkhead runbooks</h1>\n{body}")
}

fn block(text: &str) -> String {
    if let Some(name) = text.strip_prefix("### ") {
        return format!("<h3 id=\"{}\">{name}</h3>\n", name.to_lowercase());
    }
    if let Some(title) = text.strip_prefix("## ") {
        return format!("<h2>{title}</h2>\n");
    }
    let lines = text.lines().enumerate().map(|(number, line)| {
        let marker = line.split(' ').next().unwrap_or_default();
        let is_item = marker.trim_start_matches(|c: char| c.is_ascii_digit()) == "." || marker == "-";
        format!(
            "{}{line}\n",
            if is_item && number > 0 { "<br>" } else { "" },
            line = escape(line)
        )
    });
    let text = String::from_iter(lines);
    let spans = text
        .split('`')
        .enumerate()
        .map(|(number, span)| match number % 2 {
            0 => links(span),
            _ => format!("<code>{span}</code>"),
        });
    format!("<p>{}</p>\n", String::from_iter(spans).trim_end())
}

/// Converts links within the page. A link to another page of the documentation becomes the name of that file.
fn links(mut text: &str) -> String {
    let mut html = String::new();
    while let Some((before, rest)) = text.split_once('[')
        && let Some((label, rest)) = rest.split_once("](")
        && let Some((target, rest)) = rest.split_once(')')
    {
        html += &match target.starts_with('#') {
            true => format!("{before}<a href=\"{target}\">{label}</a>"),
            false => format!("{before}{label} (<i>{}</i>)", target.trim_start_matches("../")),
        };
        text = rest;
    }
    html + text
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runbook_url_of_every_alert_is_a_section_of_the_page() {
        let (rules, page) = (include_str!("../../../../examples/prometheus/alerts.yml"), page());
        for alert in rules.split("- alert: ").skip(1) {
            let link = alert.split_once(r#"runbook_url: "{{ $externalURL }}/user/runbooks.html#"#);
            let (section, _) = link.and_then(|(_, rest)| rest.split_once('"')).expect("a URL");
            let section = section.replace("{{ $labels.code | toLower }}", "servicecrashlooping");
            assert!(page.contains(&format!("<h3 id=\"{section}\">")), "{section}");
        }
        assert!(!page.contains("](") && !page.contains('`'), "{page}");
    }

    #[test]
    fn code_links_and_lists_are_rendered() {
        assert_eq!(
            block("1. Run `a[5m] < 1`,\n   or [wait](#later).\n2. See [this](../how-to/x.md)."),
            "<p>1. Run <code>a[5m] &lt; 1</code>,\n   or <a href=\"#later\">wait</a>.\n<br>2. See this (<i>how-to/x.md</i>).</p>\n"
        );
    }
}
