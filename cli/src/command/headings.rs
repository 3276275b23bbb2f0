//! Lists the top-level commands under headings, which clap does only for flags.

use std::fmt::Write as _;

use clap::Command;

/// Each heading, with the first command below it. The following commands belong to the same heading.
const HEADINGS: [(&str, &str); 7] = [
    ("Get started", "init"),
    ("Applications", "stack"),
    ("Cluster", "cluster"),
    ("Security", "user"),
    ("Diagnose", "explain"),
    ("Test", "dev"),
    ("Other", "api"),
];

/// Extends the top-level command, so that its derive attribute can call the method.
pub(super) trait CommandHeadings {
    /// Replaces the help's list of commands with one that has headings.
    fn with_headings(self) -> Self;
}

impl CommandHeadings for Command {
    fn with_headings(self) -> Self {
        let (header, literal) = (self.get_styles().get_header(), self.get_styles().get_literal());
        let visible = || self.get_subcommands().filter(|command| !command.is_hide_set());
        let width = visible().map(|command| command.get_name().len()).max();
        let width = width.unwrap_or_default();
        // Writing to a string cannot fail.
        let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
        for command in visible() {
            let name = command.get_name();
            if let Some((heading, _)) = HEADINGS.iter().find(|(_, first)| *first == name) {
                let _ = writeln!(template, "\n{header}{heading}:{header:#}");
            }
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
        let _ = write!(
            template,
            "\n{header}Global options:{header:#}\n{{options}}{{after-help}}"
        );
        self.help_template(template)
    }
}
