//! Tests of the ports that belong to the processes of the hosts.

use bulkhead_proto::wire::{CreateGrantRequest, Grant, Node, Role, UpdateServiceRequest};

use super::*;
use crate::api::control::access::grants;
use crate::ownership::ports::stored_listen_ports;

fn publish(state: &mut State, host: u32, udp: bool) -> Result<(), Status> {
    let port = PublishedPort {
        udp,
        ..port(host, PublishMode::Unspecified)
    };
    create_service(state, &admin(), |spec| spec.ports.push(port))
}

fn grant(state: &mut State, host_port: u32) -> Result<(), Status> {
    let request = CreateGrantRequest {
        grant: Some(Grant {
            id: vec![30; 16],
            stack: "billing".into(),
            host_port,
            ..Default::default()
        }),
        ..Default::default()
    };
    commit(state, &admin(), |view| grants::create(view, &request, 1))
}

#[test]
fn nobody_can_publish_the_port_of_ssh_or_of_a_manager() {
    let node = |id: u8, role: Role, address: &str, listen_ports: Vec<u32>| {
        let node = Node {
            id: vec![id; 16],
            name: format!("node-{id}"),
            role: role.into(),
            address: address.into(),
            listen_ports,
            ..Default::default()
        };
        node.into_object()
    };
    let cluster = state([
        image(1, "web:1"),
        node(2, Role::Manager, "m1.example.com:8443", vec![9443, 9741]),
        node(3, Role::Standby, "192.0.2.3:443", vec![80]),
    ]);
    for host in [22, 290, 291, 7442, 7443, 7444, 8443, 9443, 9741] {
        let status = publish(&mut cluster.clone(), host, false).expect_err("reserved");
        assert_error(
            &status,
            Code::InUse,
            &format!("port {host}, which is reserved"),
            "another port",
        );
        assert_eq!(
            code(publish(&mut cluster.clone(), host, true)),
            None,
            "{host}/udp"
        );
    }
    for host in [80, 443] {
        let published = publish(&mut cluster.clone(), host, false);
        assert_eq!(
            code(published),
            None,
            "a standby cannot reserve port {host} on other nodes"
        );
    }
}

#[test]
fn reported_ports_of_a_manager_are_limited_and_stored_only_from_feature_version_2() {
    assert!(stored_listen_ports(1, vec![7443]).is_empty());
    assert_eq!(stored_listen_ports(2, vec![7443, 9741, 80]), [7443, 9741]);
}

#[test]
fn port_is_either_granted_or_published_whichever_comes_first() {
    for udp in [false, true] {
        let mut granted = cluster();
        grant(&mut granted, 5432).expect("the port is free");
        let status = publish(&mut granted, 5432, udp).expect_err("granted");
        assert_error(&status, Code::InUse, "host-port grant", "grant ls");
        assert!(!format!("{status:?}").contains("billing"), "{status:?}");

        let mut published = cluster();
        publish(&mut published, 5432, udp).expect("the port is free");
        let status = grant(&mut published, 5432).expect_err("published");
        assert_error(
            &status,
            Code::InUse,
            "service shop_web publishes it",
            "another port",
        );
    }
}

#[test]
fn service_from_before_the_rule_keeps_its_reserved_port_but_gets_no_other() {
    let git = service(20, "shop_git", 1, |spec| {
        (spec.stack, spec.image_name) = ("shop".into(), "web:1".into());
        spec.ports = vec![port(22, PublishMode::Unspecified)];
    });
    let mut state = state([image(1, "web:1"), git]);
    let [ssh, web, manager] = [22, 8080, 7443].map(|host| port(host, PublishMode::Unspecified));
    let narrowed = ssh
        .clone()
        .with_listen_address(std::net::Ipv4Addr::new(192, 0, 2, 1).into());
    for (ports, expected) in [
        (vec![ssh.clone(), web], None),
        (vec![ssh.clone(), manager], Some(Code::InUse)),
        (vec![narrowed], None),
        (vec![ssh], Some(Code::InUse)),
    ] {
        let service = state.named::<Service>("shop_git").expect("a service");
        let mut spec = current_spec(service).expect("a spec").clone();
        spec.ports.clone_from(&ports);
        let request = UpdateServiceRequest {
            request_id: vec![7; 16],
            selector: "shop_git".into(),
            version: service.version(),
            spec: Some(spec),
            raise_version: false,
            is_rollback: false,
        };
        let updated = commit(&mut state, &admin(), |view| services::update(view, &request, 2));
        assert_eq!(code(updated), expected, "{ports:?}");
    }
}
