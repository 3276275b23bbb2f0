//! Ingress routes: `shop.example.com/api:3000`, and the long form.

use bulkhead_proto::ingress::{RouteError, normalize_host, normalize_path};
use bulkhead_proto::wire::{BackendProtocol, IngressRoute};
use serde_json::{Value, json};

use crate::finding::StackFileFindingKind;
use crate::json::without_empty;
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::ComposeSchemaField::{Number, Text};
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::YamlNode;

pub(crate) const ROUTE: &[SchemaKey<IngressRoute>] = &[
    SchemaKey::<IngressRoute>::field("host", Text(|object| &mut object.host))
        .note("a leading `*.` stands for one label"),
    SchemaKey::<IngressRoute>::field("path", Text(|object| &mut object.path))
        .note("a prefix of whole segments, which is not stripped"),
    SchemaKey::<IngressRoute>::field("port", Number(|object| &mut object.port))
        .note("the port on which the tasks serve plain HTTP"),
    SchemaKey::<IngressRoute>::custom("protocol", |reader, node, to| {
        to.set_protocol(
            reader
                .parse(node, "http or h2c", BackendProtocol::named)
                .unwrap_or_default(),
        );
    })
    .note("http, which is HTTP/1.1, or h2c for gRPC"),
    SchemaKey::<IngressRoute>::field("certificate", Text(|object| &mut object.certificate))
        .note("a secret with your own certificate chain and key; no task gets it"),
];

/// Reads a service's `x-ingress`.
pub(crate) fn read(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    for item in reader.items(node, "write each route on a line that begins with '- '") {
        let route = match item.text() {
            Some(text) => text.parse(),
            None => normalize(reader.item(item, ROUTE, IngressRoute::default())),
        };
        match route {
            Err(error) => reader.bad_value(&item.location, error.to_string(), error.hint()),
            Ok(route) if route.port == 0 => {
                reader.bad_value(
                    &item.location,
                    "the route has no port",
                    "set 'port' to the port on which the tasks listen",
                );
            }
            Ok(route) => {
                if !route.certificate.is_empty() {
                    reader.refer(
                        StackFileFindingKind::UndefinedSecret,
                        &route.certificate,
                        &item.location,
                    );
                }
                to.spec.ingress.push(route);
            }
        }
    }
    reader.show(
        "x-ingress",
        to.spec.ingress.iter().map(exported).collect::<Value>(),
    );
}

fn normalize(route: IngressRoute) -> Result<IngressRoute, RouteError> {
    Ok(IngressRoute {
        host: normalize_host(&route.host)?,
        path: normalize_path(&route.path)?,
        ..route
    })
}

/// Exports a route, in the short form if it has no options.
pub(crate) fn exported(route: &IngressRoute) -> Value {
    let protocol = Some(route.protocol()).filter(|protocol| *protocol != BackendProtocol::default());
    if protocol.is_none() && route.certificate.is_empty() {
        return route.to_string().into();
    }
    without_empty(json!({
        "host": route.host,
        "path": route.path,
        "port": route.port,
        "protocol": protocol.map(BackendProtocol::name),
        "certificate": route.certificate,
    }))
}
