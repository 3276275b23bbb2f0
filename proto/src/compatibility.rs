//! Compares the protobuf descriptors with `tests/golden/api.txt`, which lists each field, enum value and method on one
//! line. The API may gain lines, but must not lose or change one. `make golden` adds the new lines to the file.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The path of the golden file, relative to the crate's directory, in which Cargo runs the tests.
const GOLDEN_FILE: &str = "tests/golden/api.txt";

fn descriptors() -> FileDescriptorSet {
    FileDescriptorSet::decode(crate::wire::DESCRIPTORS).expect("the build script wrote them")
}

/// Describes the protobuf API, with one line for each element that a peer or a stored message can depend on.
fn describe_api(descriptors: &FileDescriptorSet) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in &descriptors.file {
        let package = file.package();
        describe_types(package, &file.message_type, &file.enum_type, &mut lines);
        for service in &file.service {
            let stream = |is_stream| if is_stream { "stream " } else { "" };
            lines.extend(service.method.iter().map(|method| {
                format!(
                    "rpc {package}.{}.{}({}{}) returns ({}{})",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type(),
                    stream(method.server_streaming()),
                    method.output_type()
                )
            }));
        }
    }
    lines
}

fn describe_types(
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    lines: &mut BTreeSet<String>,
) {
    for enumeration in enums {
        let (name, values) = (enumeration.name(), enumeration.value.iter());
        lines
            .extend(values.map(|value| format!("enum {scope}.{name}.{} = {}", value.name(), value.number())));
    }
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        lines.extend(
            message
                .field
                .iter()
                .map(|field| describe_field(&scope, message, field)),
        );
        describe_types(&scope, &message.nested_type, &message.enum_type, lines);
    }
}

fn describe_field(scope: &str, message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let oneof = field
        .oneof_index
        .and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
    let cardinality = match oneof {
        Some(_) if field.proto3_optional() => "optional ".to_owned(),
        Some(oneof) => format!("oneof({}) ", oneof.name()),
        None if field.label() == Label::Repeated => "repeated ".to_owned(),
        None => String::new(),
    };
    let kind = match field.type_name() {
        "" => field.r#type().as_str_name(),
        name => name,
    };
    format!(
        "field {scope}.{} = {}: {cardinality}{kind}",
        field.name(),
        field.number()
    )
}

#[test]
fn protobuf_api_stays_backward_compatible_with_the_golden_file() {
    let current = describe_api(&descriptors());
    let golden = std::fs::read_to_string(GOLDEN_FILE).expect("the golden file exists");
    let missing: Vec<&str> = golden.lines().filter(|line| !current.contains(*line)).collect();
    assert!(
        missing.is_empty(),
        "these were removed or changed, which breaks upgrades; see \"Compatibility\" in CONTRIBUTING.md: {missing:#?}"
    );
    // The update comes after the check, so that it cannot remove a line of a released API.
    if std::env::var_os("UPDATE_GOLDEN").is_some_and(|value| value == "1") {
        let text = Vec::from_iter(current).join("\n") + "\n";
        std::fs::write(GOLDEN_FILE, text).expect("the golden file is writable");
    }
}

#[test]
fn added_field_is_compatible_but_a_removed_or_changed_field_is_not() {
    let is_compatible = |change: fn(&mut Vec<FieldDescriptorProto>)| {
        let mut changed = descriptors();
        let mut messages = changed.file.iter_mut().flat_map(|file| &mut file.message_type);
        let label = messages.find(|message| message.name() == "Label");
        change(&mut label.expect("the API has labels").field);
        describe_api(&descriptors()).is_subset(&describe_api(&changed))
    };
    assert!(is_compatible(
        |fields| fields.push(FieldDescriptorProto::default())
    ));
    assert!(!is_compatible(|fields| fields.truncate(1)));
    assert!(!is_compatible(|fields| fields[0].number = Some(9)));
    assert!(!is_compatible(|fields| fields[0].set_label(Label::Repeated)));
    assert!(!is_compatible(
        |fields| fields[0].set_type(prost_types::field_descriptor_proto::Type::Uint64)
    ));
}
