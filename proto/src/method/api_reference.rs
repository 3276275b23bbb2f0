//! Generates `docs/reference/api.md` from the `.proto` files and the authorization table, and compares it with that page.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    MethodDescriptorProto,
};

use super::reference::{check_page, permission};
use super::{CallerClass, Method, RequiredPermission};

/// The descriptors with their comments, which [`crate::wire::DESCRIPTORS`] omits.
const COMMENTED_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/commented_descriptors.bin"));

/// The services in the order of the page. The test fails if a client may call a method of another one.
const SERVICES: [&str; 4] = ["Control", "Local", "Authentication", "Enrollment"];

// The field numbers in `descriptor.proto` from which the path of a source location is built.
const FILE_MESSAGES: i32 = 4;
const FILE_ENUMS: i32 = 5;
const FILE_SERVICES: i32 = 6;
/// The fields of a message, the values of an enum, or the methods of a service.
const MEMBERS: i32 = 2;

/// The place of a declaration in a `.proto` file.
#[derive(Clone)]
struct Source<'a> {
    file: &'a FileDescriptorProto,
    path: Vec<i32>,
}

impl<'a> Source<'a> {
    /// Pairs each of `items`, which are the field `number` of this declaration, with its own place.
    fn children<T>(&self, number: i32, items: &'a [T]) -> Vec<(Self, &'a T)> {
        let child = |(index, item)| {
            let path = [&self.path[..], &[number, index]].concat();
            (Self { path, ..*self }, item)
        };
        (0..).zip(items).map(child).collect()
    }

    /// Returns the comments before and after the declaration, as one line of Markdown.
    fn comment(&self) -> String {
        let mut locations = self.file.source_code_info.iter().flat_map(|info| &info.location);
        let location = locations.find(|location| location.path == self.path);
        let location = location.expect("every declaration has a location");
        let parts = [location.leading_comments(), location.trailing_comments()];
        let text = Vec::from_iter(parts.iter().flat_map(|part| part.split_whitespace())).join(" ");
        // Outside of a code span, Markdown would read these characters as markup.
        let escape = |(index, part): (usize, &str)| match index % 2 {
            0 => part.replace('*', "\\*").replace('<', "\\<"),
            _ => part.to_owned(),
        };
        Vec::from_iter(text.split('`').enumerate().map(escape)).join("`")
    }
}

fn short_name(type_name: &str) -> &str {
    type_name.trim_start_matches(".bulkhead.v1.")
}

fn link(type_name: &str) -> String {
    let name = short_name(type_name);
    format!("[{name}](#{})", name.to_lowercase())
}

fn heading(level: &str, title: &str, source: &Source<'_>) -> String {
    match source.comment() {
        comment if comment.is_empty() => format!("\n{level} {title}\n"),
        comment => format!("\n{level} {title}\n\n{comment}\n"),
    }
}

fn comment_cell(source: &Source<'_>) -> String {
    source.comment().replace('|', "\\|")
}

/// Describes who may call `method`, or returns `None` if only nodes may.
fn access(method: Method) -> Option<String> {
    let allows = |caller| method.callers().contains(caller);
    if allows(CallerClass::Anonymous) {
        Some("anyone, even without a certificate".to_owned())
    } else if allows(CallerClass::User) {
        Some(match method.permission() {
            RequiredPermission::None => "every user".to_owned(),
            required => format!("users with {}", permission(required)),
        })
    } else {
        allows(CallerClass::Local).then(|| "the local socket only".to_owned())
    }
}

fn method_section(
    service: &str,
    source: &Source<'_>,
    method: &MethodDescriptorProto,
    access: &str,
) -> String {
    let title = format!("{service}/{}", method.name());
    assert!(
        !source.comment().is_empty(),
        "describe {title} in {}",
        source.file.name()
    );
    let stream = |is_stream| if is_stream { "a stream of " } else { "" };
    format!(
        "{}\n- Request: {}{}\n- Response: {}{}\n- Callers: {access}\n",
        heading("###", &title, source),
        stream(method.client_streaming()),
        link(method.input_type()),
        stream(method.server_streaming()),
        link(method.output_type()),
    )
}

fn field_type(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let name = match field.r#type() {
        Type::Message | Type::Enum => link(field.type_name()),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    let oneof = field
        .oneof_index
        .map(|index| usize::try_from(index).expect("an index"));
    match oneof {
        Some(_) if field.proto3_optional() => format!("optional {name}"),
        Some(index) => format!("{name}, in oneof `{}`", message.oneof_decl[index].name()),
        None if field.label() == Label::Repeated => format!("repeated {name}"),
        None => name,
    }
}

fn message_section(source: &Source<'_>, message: &DescriptorProto) -> String {
    let mut text = heading("###", message.name(), source);
    text += if message.field.is_empty() {
        "\nNo fields.\n"
    } else {
        "\n| Field | Number | Type | Description |\n|---|---|---|---|\n"
    };
    for (source, field) in source.children(MEMBERS, &message.field) {
        let (kind, comment) = (field_type(message, field), comment_cell(&source));
        let _ = writeln!(
            text,
            "| `{}` | {} | {kind} | {comment} |",
            field.name(),
            field.number()
        );
    }
    text
}

fn enum_section(source: &Source<'_>, values: &EnumDescriptorProto) -> String {
    let mut text =
        heading("###", values.name(), source) + "\n| Value | Number | Description |\n|---|---|---|\n";
    for (source, value) in source.children(MEMBERS, &values.value) {
        let _ = writeln!(
            text,
            "| `{}` | {} | {} |",
            value.name(),
            value.number(),
            comment_cell(&source)
        );
    }
    text
}

/// Returns the sections of the types in `pending` and of all types that they contain, sorted by name.
fn type_sections<'a>(files: &[Source<'a>], mut pending: Vec<&'a str>) -> String {
    let (mut messages, mut enums) = (BTreeMap::new(), BTreeMap::new());
    for file in files {
        let declared = file.children(FILE_MESSAGES, &file.file.message_type).into_iter();
        messages.extend(declared.map(|(source, message)| (message.name(), (source, message))));
        let declared = file.children(FILE_ENUMS, &file.file.enum_type).into_iter();
        enums.extend(declared.map(|(source, values)| (values.name(), (source, values))));
    }
    let mut sections = BTreeMap::new();
    while let Some(name) = pending.pop().map(short_name) {
        if let Some((source, message)) = messages.remove(name) {
            pending.extend(
                message
                    .field
                    .iter()
                    .filter_map(|field| field.type_name.as_deref()),
            );
            sections.insert(name, message_section(&source, message));
        } else if let Some((source, values)) = enums.remove(name) {
            sections.insert(name, enum_section(&source, values));
        }
        assert!(
            sections.contains_key(name),
            "{name} must be declared at the top level of a file"
        );
    }
    sections.into_values().collect()
}

#[test]
fn api_reference_page_matches_the_proto_files() {
    let descriptors = FileDescriptorSet::decode(COMMENTED_DESCRIPTORS).expect("the build script wrote them");
    let files = Vec::from_iter(descriptors.file.iter().map(|file| Source {
        file,
        path: Vec::new(),
    }));
    let (mut services, mut types) = (SERVICES.map(|_| String::new()), Vec::new());
    for (source, service) in files
        .iter()
        .flat_map(|file| file.children(FILE_SERVICES, &file.file.service))
    {
        let mut text = String::new();
        for (source, method) in source.children(MEMBERS, &service.method) {
            let path = format!("/bulkhead.v1.{}/{}", service.name(), method.name());
            if let Some(access) = access(Method::from_path(&path).expect("every method has a variant")) {
                text += &method_section(service.name(), &source, method, &access);
                types.extend([method.input_type(), method.output_type()]);
            }
        }
        match SERVICES.iter().position(|name| *name == service.name()) {
            Some(index) => services[index] = heading("##", service.name(), &source) + &text,
            None => assert_eq!(text, "", "add {} to SERVICES", service.name()),
        }
    }
    let page = services.concat() + "\n## Messages and enums\n" + &type_sections(&files, types);
    check_page("../docs/reference/api.md", &page);
}

#[test]
fn descriptors_in_the_binaries_have_no_source_info() {
    let descriptors =
        FileDescriptorSet::decode(crate::wire::DESCRIPTORS).expect("the build script wrote them");
    assert!(
        descriptors
            .file
            .iter()
            .all(|file| file.source_code_info.is_none())
    );
}
