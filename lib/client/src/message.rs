//! Converts any API message to JSON by its protobuf fields.

use std::sync::LazyLock;

use bulkhead_proto::wire;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Value as Field};
use serde_json::{Map, Value, json};

use crate::text;

/// A function that may replace the value of a string or bytes field.
pub type TextFilter = fn(&FieldDescriptor, String) -> String;

/// Converts a message of the type `name`, such as `Object`, to JSON with the field names of its `.proto` file. Unset
/// fields are omitted.
pub fn message_json(name: &str, message: &impl Message, filter: TextFilter) -> Value {
    static ALL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(wire::DESCRIPTORS).expect("the embedded descriptors are valid")
    });
    let described = ALL.get_message_by_name(&format!("bulkhead.v1.{name}"));
    let described = described.expect("the caller names the message's type");
    let read = DynamicMessage::decode(described, &*message.encode_to_vec());
    fields(&read.expect("the message was just encoded"), filter)
}

fn fields(message: &DynamicMessage, filter: TextFilter) -> Value {
    let named =
        |(field, content): (FieldDescriptor, _)| (field.name().to_owned(), value(&field, content, filter));
    message.fields().map(named).collect()
}

fn value(field: &FieldDescriptor, content: &Field, filter: TextFilter) -> Value {
    match content {
        Field::Bool(content) => json!(content),
        Field::I32(content) => json!(content),
        Field::I64(content) => json!(content),
        Field::U32(content) => json!(content),
        Field::U64(content) => json!(content),
        Field::F32(content) => json!(content),
        Field::F64(content) => json!(content),
        Field::String(content) => json!(filter(field, content.clone())),
        Field::Bytes(content) => json!(filter(field, text::id(content))),
        Field::EnumNumber(number) => {
            let kind = field.kind();
            let word = kind.as_enum().and_then(|content| content.get_value(*number));
            word.map_or_else(|| json!(number), |content| json!(content.name()))
        }
        Field::Message(content) => fields(content, filter),
        Field::List(all) if field.name() == "labels" => {
            let labels = all.iter().map(|content| value(field, content, filter));
            let pair = |content: Value| Some((content["key"].as_str()?.to_owned(), content["value"].clone()));
            Value::Object(labels.filter_map(pair).collect::<Map<_, _>>())
        }
        Field::List(all) => all.iter().map(|content| value(field, content, filter)).collect(),
        Field::Map(_) => Value::Null, // our messages have no map fields
    }
}
