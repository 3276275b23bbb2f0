//! Compares the explanations and hints of errors with `tests/golden/errors.txt`, so that changes to them are reviewed.
//!
//! `UPDATE_GOLDEN=1 cargo test -p bulkhead-cli --lib golden` rewrites the file.
//!
//! The texts are string literals from the sources of the CLI, its libraries and the manager. The scan works on tokens and knows no
//! types. It collects:
//! - the arguments of a call that names a [`Code`], and of a call to a helper that builds an error;
//! - the variables and constants of the same file that those arguments name;
//! - `#[error]` messages, and the bodies of `hint` and `help` functions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use bulkhead_proto::Code;
use proc_macro2::{Delimiter, TokenStream, TokenTree};

const GOLDEN_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/errors.txt");
/// The source directories, in groups that call each other's helpers.
const SOURCE_DIRECTORIES: [&[&str]; 2] = [
    &[
        "src",
        "../lib/client/src",
        "../lib/local-cluster/src",
        "../machines/provider/src",
    ],
    &["../manager/src", "../proto/src/spec"],
];
/// The heading in the golden file for error texts whose error code is chosen in another place.
const NO_CODE_HEADING: &str = "code chosen at run time";

/// A Rust token, or a group of tokens in brackets.
#[derive(Debug)]
enum RustSourceToken {
    /// An identifier or a punctuation character.
    Word(String),
    Literal(String),
    Parentheses(Vec<RustSourceToken>),
    Braces(Vec<RustSourceToken>),
    Brackets(Vec<RustSourceToken>),
}

impl RustSourceToken {
    fn word(&self) -> &str {
        if let Self::Word(word) = self { word } else { "" }
    }

    fn children(&self) -> &[RustSourceToken] {
        match self {
            Self::Parentheses(tokens) | Self::Braces(tokens) | Self::Brackets(tokens) => tokens,
            Self::Word(_) | Self::Literal(_) => &[],
        }
    }

    fn ends_item(&self) -> bool {
        matches!(self, Self::Braces(_)) || self.word() == ";"
    }
}

/// Converts a token stream, and drops doc comments and `#[cfg(test)]` items.
fn production_tokens(stream: TokenStream) -> Vec<RustSourceToken> {
    let mut tokens = Vec::new();
    let mut is_test_item = false;
    for tree in stream {
        let token = match tree {
            TokenTree::Group(group) => match group.delimiter() {
                Delimiter::Brace => RustSourceToken::Braces(production_tokens(group.stream())),
                Delimiter::Bracket => RustSourceToken::Brackets(production_tokens(group.stream())),
                Delimiter::Parenthesis | Delimiter::None => {
                    RustSourceToken::Parentheses(production_tokens(group.stream()))
                }
            },
            TokenTree::Literal(literal) => RustSourceToken::Literal(literal.to_string()),
            word => RustSourceToken::Word(word.to_string()),
        };
        match token.children() {
            _ if is_test_item => is_test_item = !token.ends_item(),
            [name, equals, _] if name.word() == "doc" && equals.word() == "=" => {}
            [name, RustSourceToken::Parentheses(condition)]
                if name.word() == "cfg" && starts_with(condition, &["test"]) =>
            {
                is_test_item = true;
            }
            _ => tokens.push(token),
        }
    }
    tokens
}

/// Reads all source files below `path`, except test modules.
fn read_sources(path: &Path) -> Vec<Vec<RustSourceToken>> {
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    if matches!(stem, Some("tests" | "testing" | "golden"))
        || stem.is_some_and(|stem| stem.ends_with("_tests"))
    {
        Vec::new()
    } else if path.is_dir() {
        let entries = fs::read_dir(path).expect("the source directory is readable");
        entries
            .flat_map(|entry| read_sources(&entry.expect("the entry is readable").path()))
            .collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = fs::read_to_string(path).expect("the source file is readable");
        vec![production_tokens(
            source.parse().expect("the source file is valid Rust"),
        )]
    } else {
        Vec::new()
    }
}

fn starts_with(tokens: &[RustSourceToken], words: &[&str]) -> bool {
    tokens
        .iter()
        .take(words.len())
        .map(RustSourceToken::word)
        .eq(words.iter().copied())
}

/// Returns one slice for each token, at any depth and in source order. The slice starts with that token and
/// extends to the end of its bracketed group.
fn positions(tokens: &[RustSourceToken]) -> Vec<&[RustSourceToken]> {
    let mut all = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        all.push(&tokens[index..]);
        all.extend(positions(token.children()));
    }
    all
}

/// Returns the golden file's heading for the error code (`Code::Variant`) that `tokens` starts with.
fn code_heading(tokens: &[RustSourceToken]) -> Option<String> {
    let name = tokens
        .get(3)
        .filter(|_| starts_with(tokens, &["Code", ":", ":"]))?
        .word();
    let code = Code::ALL.iter().find(|code| format!("{code:?}") == name)?;
    Some(format!("{}: {}", code.as_str(), code.title()))
}

/// Returns the heading in `headings` if there is exactly one. Otherwise returns [`NO_CODE_HEADING`].
fn only_heading(headings: impl Iterator<Item = String>) -> String {
    let mut headings: BTreeSet<String> = headings.collect();
    let first = headings.pop_first().filter(|_| headings.is_empty());
    first.unwrap_or_else(|| NO_CODE_HEADING.to_owned())
}

/// Returns the names and the value of the variable or constant that `tokens` starts with.
fn binding(tokens: &[RustSourceToken]) -> Option<(&[RustSourceToken], &[RustSourceToken])> {
    let (_, rest) = tokens
        .split_first()
        .filter(|(keyword, _)| matches!(keyword.word(), "let" | "const"))?;
    let end = rest.iter().position(|token| token.word() == ";")?;
    let equals = rest[..end].iter().position(|token| token.word() == "=")?;
    let pattern = match rest.first()? {
        RustSourceToken::Parentheses(names) => names,
        name if name.word() != "fn" && matches!(rest.get(1)?.word(), "=" | ":") => &rest[..1],
        _ => return None,
    };
    Some((pattern, &rest[equals + 1..end]))
}

/// Returns the name and the body of the function or closure that `tokens` starts with, if it builds an error or a hint.
fn error_helper(tokens: &[RustSourceToken]) -> Option<(&str, &[RustSourceToken])> {
    if let Some(([name], value)) = binding(tokens) {
        let has_code = || positions(value).into_iter().any(|at| code_heading(at).is_some());
        return (starts_with(value, &["|"]) && has_code()).then_some((name.word(), value));
    }
    let name = tokens.get(1).filter(|_| tokens[0].word() == "fn")?.word();
    let end = tokens.iter().position(RustSourceToken::ends_item)?;
    let is_hint = |word: &str| word == "help" || word.ends_with("hint");
    let returns_error = matches!(
        tokens[end - 1].word(),
        "CliError" | "ClientError" | "Status" | "ApiError"
    );
    let takes_hint = tokens[..end]
        .iter()
        .flat_map(RustSourceToken::children)
        .any(|token| is_hint(token.word()));
    let is_helper = returns_error || takes_hint || is_hint(name);
    (is_helper && name != "new").then_some((name, tokens[end].children()))
}

/// Returns the golden file's heading for each function in `files` that builds an error.
fn helper_headings<'a>(files: impl Iterator<Item = &'a [RustSourceToken]>) -> BTreeMap<&'a str, String> {
    let mut headings: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (name, body) in files.flat_map(positions).filter_map(error_helper) {
        let codes = positions(body).into_iter().filter_map(code_heading);
        headings.entry(name).or_default().extend(codes);
    }
    headings
        .into_iter()
        .map(|(name, all)| (name, only_heading(all.into_iter())))
        .collect()
}

/// Returns the string literals in `tokens` that contain more than one word. Each is formatted as a single
/// line.
fn sentences(tokens: &[RustSourceToken]) -> impl Iterator<Item = String> {
    positions(tokens).into_iter().filter_map(|at| match &at[0] {
        RustSourceToken::Literal(text)
            if text.contains(' ') && text.replace("\\n", "").contains(char::is_alphabetic) =>
        {
            let lines = text.lines().map(|line| line.trim_start().trim_end_matches('\\'));
            Some(lines.collect())
        }
        _ => None,
    })
}

/// Returns the error texts of one source file, each with its heading.
fn error_texts(file: &[RustSourceToken], crate_helpers: &BTreeMap<&str, String>) -> Vec<(String, String)> {
    let file_helpers = helper_headings([file].into_iter());
    let mut variables: BTreeMap<&str, &[RustSourceToken]> = BTreeMap::new();
    let mut texts = Vec::new();
    for at in positions(file) {
        if at[0].word() == "fn" {
            // Constants stay in scope, and the variables of the previous function do not.
            variables.retain(|name, _| name.starts_with(char::is_uppercase));
        }
        if let Some((names, value)) = binding(at) {
            let names = names
                .iter()
                .map(RustSourceToken::word)
                .filter(|name| name.starts_with(char::is_alphabetic));
            variables.extend(names.map(|name| (name, value)));
        }
        let (heading, arguments) = match (at, error_helper(at)) {
            (_, Some((name, body))) => (file_helpers.get(name).cloned(), body),
            ([_, _, _, _, _, method, arguments, ..], _) if method.word() == "to_status" => {
                (code_heading(at), arguments.children())
            }
            ([name, RustSourceToken::Parentheses(arguments), ..], _) if !name.word().is_empty() => {
                let name = name.word();
                let helper = file_helpers
                    .get(name)
                    .or_else(|| crate_helpers.get(name))
                    .cloned();
                let is_error = matches!(name, "error" | "to_status")
                    || arguments.iter().any(|token| token.word() == "code");
                let heading = code_heading(arguments).or(helper);
                (
                    heading.or_else(|| is_error.then(|| NO_CODE_HEADING.to_owned())),
                    &arguments[..],
                )
            }
            _ => continue,
        };
        let Some(heading) = heading else { continue };
        let values = positions(arguments)
            .into_iter()
            .filter_map(|at| variables.get(at[0].word()).copied());
        let all = values.chain([arguments]).flat_map(sentences);
        texts.extend(all.map(|text| (heading.clone(), text)));
    }
    texts
}

/// Lists the error texts under their codes. Both are sorted, so moving code does not change the list.
fn render() -> String {
    let mut sections: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for directories in SOURCE_DIRECTORIES {
        let read = |directory| read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory));
        let files = Vec::from_iter(directories.iter().flat_map(read));
        let helpers = helper_headings(files.iter().map(Vec::as_slice));
        for (heading, text) in files.iter().flat_map(|file| error_texts(file, &helpers)) {
            sections.entry(heading).or_default().insert(text);
        }
    }
    let without_code = sections.remove(NO_CODE_HEADING).unwrap_or_default();
    let with_code: BTreeSet<String> = sections.values().flatten().cloned().collect();
    sections.insert(NO_CODE_HEADING.to_owned(), &without_code - &with_code);
    let sections = sections
        .into_iter()
        .map(|(heading, texts)| format!("==== {heading} ====\n{}\n", Vec::from_iter(texts).join("\n")));
    sections.collect::<Vec<_>>().join("\n")
}

#[test]
fn explanations_and_hints_of_errors_match_the_golden_file() {
    let actual = render();
    if std::env::var_os("UPDATE_GOLDEN").is_some_and(|value| value == "1") {
        fs::write(GOLDEN_FILE, &actual).expect("the golden file is writable");
    }
    let expected = fs::read_to_string(GOLDEN_FILE).expect("the golden file exists");
    let first_difference = expected.lines().zip(actual.lines()).find(|(old, new)| old != new);
    assert!(
        expected == actual,
        "an error text changed; rerun with UPDATE_GOLDEN=1 and review the diff. First difference: {first_difference:?}"
    );
}
