//! Compiles the protobuf files without `protoc` and generates enums of all services and methods, so that a
//! `match` that misses a service does not compile. Also generates the comparison of objects for the audit log.

use std::fmt::Write as _;
use std::path::PathBuf;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};

const FILES: [&str; 19] = [
    "object",
    "fault",
    "health",
    "metrics",
    "trust",
    "group",
    "audit",
    "command",
    "enrollment",
    "authentication",
    "dispatcher",
    "ingress",
    "control",
    "discovery",
    "local",
    "raft",
    "peer",
    "backup",
    "proxy",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    let files = FILES.map(|name| format!("proto/bulkhead/{name}.proto"));
    let descriptors = protox::compile(files, ["proto"])?;
    // Only the test that generates the API reference reads the comments. The binaries embed the rest.
    std::fs::write(out.join("commented_descriptors.bin"), descriptors.encode_to_vec())?;
    let mut embedded = descriptors.clone();
    for file in &mut embedded.file {
        file.source_code_info = None;
    }
    std::fs::write(out.join("descriptors.bin"), embedded.encode_to_vec())?;
    std::fs::write(out.join("methods.rs"), methods(&descriptors))?;
    std::fs::write(out.join("changed_fields.rs"), changed_fields(&descriptors))?;
    tonic_prost_build::configure()
        .codec_path("crate::codec::PaddingCodec")
        .bytes("bulkhead.v1.RaftMessage.payload")
        .bytes("bulkhead.v1.LogEntry.command")
        .bytes("bulkhead.v1.BlobChunk.data")
        .bytes("bulkhead.v1.ForwardRequest.transaction")
        // Boxed, so that each entry in a list of changes is not as large as the largest object kind.
        .boxed(".bulkhead.v1.Object.object")
        .boxed(".bulkhead.v1.MachineView.companion")
        // Few of these messages belong to a backup job.
        .boxed(".bulkhead.v1.Task.backup")
        .boxed(".bulkhead.v1.TaskStatus.backup")
        // Few volumes are replicated.
        .boxed(".bulkhead.v1.Volume.replication")
        // The dashboard uses requests as keys. Prost omits these traits if a message has a list of messages.
        .message_attribute("bulkhead.v1.LogsRequest", "#[derive(Eq, Hash)]")
        // Messages that may hold secrets have a hand-written, redacted `Debug`.
        .skip_debug([
            "bulkhead.v1.AssignedSecret",
            "bulkhead.v1.PortCertificate",
            "bulkhead.v1.SiteCertificate",
            "bulkhead.v1.CreateSecretRequest",
            "bulkhead.v1.SetRegistryRequest",
            "bulkhead.v1.WebhookChange",
            "bulkhead.v1.EnrollRequest",
            "bulkhead.v1.CreateJoinTokenResponse",
            "bulkhead.v1.LoginRequest",
            "bulkhead.v1.LoginTokenResponse",
            "bulkhead.v1.JoinRequest",
            "bulkhead.v1.EnrollResponse",
            "bulkhead.v1.RenewResponse",
            "bulkhead.v1.InitResponse",
            "bulkhead.v1.UnlockRequest",
            "bulkhead.v1.GetUnlockKeyResponse",
            "bulkhead.v1.RotateRootRequest",
            "bulkhead.v1.RestoreOptions",
            "bulkhead.v1.BackupKey",
            "bulkhead.v1.BackupChunk",
            "bulkhead.v1.SetRecoveryKeyRequest",
            "bulkhead.v1.ForwardRequest",
            "bulkhead.v1.CreateConfigRequest",
            "bulkhead.v1.StackValue",
            "bulkhead.v1.ClaimInstanceResponse",
        ])
        .compile_fds(descriptors)?;
    // A third-party API, so its methods are not in our authorization table.
    let foreign = protox::compile(["proto/spiffe/workload.proto"], ["proto"])?;
    tonic_prost_build::configure()
        .skip_debug(["X509SVID", "X509SVIDResponse"])
        .compile_fds(foreign)?;
    Ok(())
}

fn methods(descriptors: &prost_types::FileDescriptorSet) -> String {
    let (mut services, mut variants) = (String::new(), String::new());
    let (mut all, mut table) = (String::new(), String::new());
    for file in &descriptors.file {
        for service in &file.service {
            let owner = service.name();
            let name = format!("{}.{owner}", file.package());
            let _ = writeln!(services, "/// `{name}`\n{owner},");
            for method in &service.method {
                let variant = format!("{owner}{}", method.name());
                let (takes, returns) = (method.client_streaming(), method.server_streaming());
                let path = format!("/{name}/{}", method.name());
                let _ = writeln!(variants, "/// `{path}`\n{variant},");
                let _ = writeln!(all, "Method::{variant},");
                let _ = writeln!(table, "(\"{path}\", Service::{owner}, {takes}, {returns}),");
            }
        }
    }
    format!(
        "/// All of Bulkhead's gRPC services.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum Service {{ {services} }}

        /// All of Bulkhead's gRPC methods.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum Method {{ {variants} }}

        /// The path, service, client-streaming flag and server-streaming flag of each method, indexed by `Method`.
        const METHODS: &[(&str, Service, bool, bool)] = &[{table}];

        impl Method {{
            /// Every method, in the order of the descriptors.
            pub const ALL: &'static [Method] = &[{all}];

            /// Returns the method's HTTP/2 path.
            pub const fn path(self) -> &'static str {{ METHODS[self as usize].0 }}

            /// Returns the service that the method belongs to.
            pub const fn service(self) -> Service {{ METHODS[self as usize].1 }}

            /// Returns whether the method is client-streaming.
            pub const fn takes_stream(self) -> bool {{ METHODS[self as usize].2 }}

            /// Returns whether the method is server-streaming.
            pub const fn returns_stream(self) -> bool {{ METHODS[self as usize].3 }}
        }}"
    )
}

/// Generates the method `changed_fields` for every message in `object.proto`.
fn changed_fields(descriptors: &prost_types::FileDescriptorSet) -> String {
    let files = descriptors.file.iter();
    let files = files.filter(|file| file.name() == "bulkhead/object.proto");
    let mut code = String::new();
    for message in files.flat_map(|file| &file.message_type) {
        let mut checks = Vec::new();
        for field in message
            .field
            .iter()
            .filter(|field| field.type_name() != ".bulkhead.v1.Meta")
        {
            let oneof = field.oneof_index.filter(|_| !field.proto3_optional());
            let oneof = oneof.and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
            let name = oneof.map_or(field.name(), |oneof| oneof.name());
            let is_nested =
                oneof.is_none() && field.r#type() == Type::Message && field.label() != Label::Repeated;
            let push = format!("names.push({name:?}.to_owned())");
            let push = if is_nested {
                format!(
                    r#"match (&self.r#{name}, &new.r#{name}) {{
                        (Some(old), Some(new)) => {{
                            names.extend(old.changed_fields(new).iter().map(|inner| format!("{name}.{{inner}}")))
                        }}
                        _ => {push},
                    }}"#
                )
            } else {
                push
            };
            checks.push(format!("if self.r#{name} != new.r#{name} {{ {push} }}\n"));
        }
        checks.dedup(); // the variants of a oneof share one check
        let _ = writeln!(
            code,
            "impl {} {{
                /// Returns the names of the fields that differ in `new`, except for the metadata. A field of a
                /// nested message has a name such as `limit.pids`.
                pub fn changed_fields(&self, new: &Self) -> Vec<String> {{
                    let mut names = Vec::new();
                    {}
                    names
                }}
            }}",
            message.name(),
            checks.concat()
        );
    }
    code
}
