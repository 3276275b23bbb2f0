//! Tests of a whole worker node: the real launcher and worker binaries, against an in-process manager.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(
    clippy::disallowed_methods,
    reason = "these tests run real processes, not a simulation"
)]

mod harness;
mod lifecycle;
mod outage;
mod proxy;
mod rejoin;
mod shutdown;
#[path = "../support/mod.rs"]
mod support;
mod workload;

use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::{CODE_KEY, Code, Digest, wire};
use bulkhead_test_requirements::has_root;
use harness::*;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use support::{FakeManager, FakeManagerSession, TestClusterIdentity, with_timeout};
use tonic::transport::Channel;
use workload::*;
