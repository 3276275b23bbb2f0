//! Reports the stack file settings with which a service requests access to its host.

use crate::finding::StackFileFindingKind;
use crate::location::SourceLocation;
use crate::schema::reader::StackFileReader;

pub(crate) const DEVICE_NOTE: &str = "access to a host device requires a grant";
pub(crate) const GRANT_DEVICE: &str =
    "add the device to the host's allowlist and run 'bulkhead grant create device'";
pub(crate) const GPU_HINT: &str = "add the GPU's devices to the hosts' allowlists and declare their count; then list them under devices, \
 and gpu under generic_resources";

/// Reports that a service requests the host's network.
pub(crate) fn report_host_network(reader: &mut StackFileReader<'_>, location: &SourceLocation) {
    let what =
        "a task on the host's network can listen and connect like a host process, which requires a grant";
    let help = "omit it if possible: other services connect by name, and external clients through 'ports' (with \
     mode: host for the node itself). Otherwise add it to the host's allowlist and run 'bulkhead grant \
     create host-network'";
    reader.add(StackFileFindingKind::HostNetwork, location, what, help);
    reader
        .findings
        .mark_grantable(StackFileFindingKind::HostNetwork, location);
}
