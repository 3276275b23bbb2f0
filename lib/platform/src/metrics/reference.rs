//! Generates the tables of `docs/reference/metrics.md` from the metrics that a scrape declares.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::Path;

use prometheus_client::metrics::MetricType;

use super::Scrape;

/// What the reference page says about one metric.
#[derive(Debug)]
pub(super) struct MetricDeclaration {
    pub(super) name: String,
    pub(super) kind: MetricType,
    pub(super) labels: Vec<String>,
    pub(super) help: String,
}

impl Scrape {
    /// Checks that the Markdown file `page` documents exactly this scrape's metrics, between the lines
    /// `<!-- begin SECTION -->` and `<!-- end SECTION -->`. With `UPDATE_GOLDEN=1`, it rewrites that part. This is for the
    /// tests of the crates that declare metrics.
    ///
    /// # Errors
    /// Fails if the page cannot be accessed, has no such section, or is out of date.
    pub fn check_reference(&self, page: impl AsRef<Path>, section: &str) -> io::Result<()> {
        let is_update = std::env::var_os("UPDATE_GOLDEN").is_some();
        let mut file = File::options().read(true).write(is_update).open(page)?;
        // The tests of several crates may update the page at the same time.
        file.lock()?;
        let text = io::read_to_string(&file)?;
        let expected = replace_section(&text, section, &self.reference_table())
            .ok_or_else(|| io::Error::other(format!("the reference page has no section `{section}`")))?;
        if text == expected {
            return Ok(());
        }
        if !is_update {
            return Err(io::Error::other(format!(
                "the section `{section}` of the reference page is out of date; run this test with UPDATE_GOLDEN=1"
            )));
        }
        file.set_len(0)?;
        file.rewind()?;
        file.write_all(expected.as_bytes())
    }

    fn reference_table(&self) -> String {
        let mut table = "| metric | type | labels | description |\n|---|---|---|---|\n".to_owned();
        for metric in &self.declarations {
            let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            let (name, kind, help) = (&metric.name, metric.kind.as_str(), &metric.help);
            writeln!(table, "| `{name}` | {kind} | {} | {help}. |", labels.join(", "))
                .expect("writing to a string does not fail");
        }
        table
    }
}

fn replace_section(page: &str, section: &str, table: &str) -> Option<String> {
    let (begin, end) = (
        format!("<!-- begin {section} -->\n"),
        format!("<!-- end {section} -->"),
    );
    let (before, rest) = page.split_once(&begin)?;
    let (_, after) = rest.split_once(&end)?;
    Some(format!("{before}{begin}\n{table}\n{end}{after}"))
}
