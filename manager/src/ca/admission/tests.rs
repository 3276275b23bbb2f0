use super::*;
use crate::testing;
use bulkhead_identity::Key as IdentityKey;
use bulkhead_proto::wire::Role as WireRole;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_raft::state::{delete, replace};

const NOW: i64 = 1_000_000;

fn commit(state: &mut State, changes: Vec<Change>) {
    testing::commit_at(state, NOW, changes);
}

fn ticket_of(n: u8, role: WireRole, uses_left: u32, expires_at: i64) -> Change {
    create(Ticket {
        id: vec![n; 16],
        role: role.into(),
        secret_hash: secret(n).hash().to_vec(),
        expires_at,
        uses_left,
        labels: vec![Label {
            key: "zone".into(),
            value: "a".into(),
        }],
        ..Default::default()
    })
}

fn secret(n: u8) -> TicketSecret {
    TicketSecret::new(zeroize::Zeroizing::new([n; 16]))
}

fn state() -> State {
    let mut state = State::default();
    let cluster = create(Cluster {
        id: vec![9; 16],
        level: 1,
        ..Default::default()
    });
    let changes = vec![
        cluster,
        ticket_of(1, WireRole::Worker, 1, NOW + 1),
        ticket_of(2, WireRole::Manager, 1, NOW + 1),
        ticket_of(3, WireRole::Worker, 0, NOW + 1),
        ticket_of(4, WireRole::Worker, 1, NOW),
    ];
    commit(&mut state, changes);
    state
}

fn request(n: u8, role: WireRole, csr: Vec<u8>) -> EnrolRequest {
    EnrolRequest {
        ticket_secret: vec![n; 16],
        csr,
        role: role.into(),
        name: "web".into(),
        advertise: "10.0.0.1:7443".into(),
        description: Some(NodeDescription {
            level: 1,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn simulated() -> EnrolRequest {
    let description = NodeDescription {
        simulated: true,
        ..Default::default()
    };
    EnrolRequest {
        description: Some(description),
        ..request(1, WireRole::Worker, csr())
    }
}

fn csr() -> Vec<u8> {
    IdentityKey::generate().expect("random").csr().expect("signed")
}

fn decide(state: &State, request: EnrolRequest) -> Result<Admission, Refusal> {
    plan(state, &Ask::from_wire(request, None)?, NOW)
}

/// Signs nothing: the plan does not look into the certificate.
fn admit(state: &mut State, request: EnrolRequest) -> NodeId {
    let ask = Ask::from_wire(request, None).expect("well formed");
    let Ok(Admission::New(new)) = plan(state, &ask, NOW) else {
        panic!("admitted");
    };
    let node = new.node;
    let key = NodeKey {
        key_id: ask.key().key_id().to_wire(),
        ..Default::default()
    };
    commit(state, new.changes(key, NOW));
    node
}

#[test]
fn a_ticket_gives_role_and_labels_and_the_request_neither() {
    let mut state = state();
    let node = admit(&mut state, request(1, WireRole::Worker, csr()));
    let node = state.node(node).expect("admitted");
    assert_eq!(
        (node.role(), node.name.as_str(), node.labels.len()),
        (WireRole::Worker, "web", 1)
    );
    assert_eq!(node.member_id, 0);
}

#[test]
fn a_retry_of_the_same_key_finds_itself_even_when_the_ticket_is_used_up() {
    let mut state = state();
    let csr = csr();
    let node = admit(&mut state, request(1, WireRole::Worker, csr.clone()));
    assert_eq!(
        decide(&state, request(1, WireRole::Worker, csr)),
        Ok(Admission::Known(node))
    );
}

#[test]
fn managers_get_distinct_member_ids_and_names() {
    let mut state = state();
    commit(&mut state, vec![ticket_of(5, WireRole::Manager, 2, NOW + 1)]);
    let nodes = [(); 2].map(|()| admit(&mut state, request(5, WireRole::Manager, csr())));
    let [one, two] = nodes.map(|id| state.node(id).expect("admitted").clone());
    assert!(one.member_id > 1 && two.member_id > one.member_id);
    assert_eq!((one.name.as_str(), two.name.as_str()), ("web", "web-2"));
}

#[test]
fn a_lab_takes_in_simulated_workers() {
    let mut state = state();
    let lab = Cluster {
        lab: true,
        ..state.cluster().expect("one").clone()
    };
    commit(&mut state, vec![replace(lab)]);
    admit(&mut state, simulated());
}

#[test]
fn who_may_not_join_is_told_why() {
    let mut state = state();
    let csr = csr();
    admit(&mut state, request(2, WireRole::Manager, csr.clone()));
    commit(&mut state, vec![ticket_of(6, WireRole::Manager, 1, NOW + 1)]);
    let role = |ticket, asked: &str| Refusal::Role {
        ticket,
        asked: asked.into(),
    };
    let worker = |n| request(n, WireRole::Worker, self::csr());
    let short = EnrolRequest {
        ticket_secret: vec![1; 15],
        ..worker(1)
    };
    let nowhere = EnrolRequest {
        advertise: "0.0.0.0:7443".into(),
        ..request(6, WireRole::Manager, self::csr())
    };
    let old = EnrolRequest {
        description: None,
        ..request(6, WireRole::Manager, self::csr())
    };
    for (request, refusal) in [
        (simulated(), Refusal::Simulated),
        (worker(7), Refusal::Unknown),
        (short, Refusal::Unknown),
        (worker(3), Refusal::Used),
        (worker(4), Refusal::Expired(0)),
        (worker(2), role(Role::Manager, "worker")),
        (
            request(1, WireRole::Manager, self::csr()),
            role(Role::Worker, "manager"),
        ),
        (
            request(1, WireRole::Operator, self::csr()),
            role(Role::Worker, "operator"),
        ),
        (
            request(1, WireRole::Unspecified, self::csr()),
            role(Role::Worker, "program that does not say its role"),
        ),
        (request(6, WireRole::Manager, csr), Refusal::KeyTaken),
        (
            request(1, WireRole::Worker, b"no request".to_vec()),
            Refusal::Csr(CsrError::Encoding),
        ),
        (nowhere, Refusal::Address("0.0.0.0:7443".into())),
        (old, Refusal::Level { needed: 1, has: 0 }),
    ] {
        let got = decide(&state, request).expect_err("refused");
        assert_eq!(got, refusal);
        assert!(!got.hint().is_empty() && got.code().as_str().starts_with("BH-E"));
    }
}

fn ticket_with(n: u8, edit: impl FnOnce(&mut Ticket)) -> Change {
    let mut change = ticket_of(n, WireRole::Worker, 2, NOW + 1);
    if let Some(Step::Create(object)) = &mut change.change
        && let Some(Any::Ticket(ticket)) = &mut object.object
    {
        edit(ticket);
    }
    change
}

#[test]
fn a_ticket_for_a_node_gives_its_name_and_fits_no_other() {
    let mut state = state();
    commit(&mut state, vec![ticket_with(7, |it| it.for_node = "db".into())]);
    let named = |name: &str| EnrolRequest {
        name: name.into(),
        ..request(7, WireRole::Worker, csr())
    };
    let other = Refusal::Name {
        ticket: "db".into(),
        asked: "web".into(),
    };
    assert_eq!(decide(&state, named("web")), Err(other));
    let node = admit(&mut state, named(""));
    assert_eq!(state.node(node).expect("admitted").name, "db");
    assert_eq!(decide(&state, named("db")), Err(Refusal::NameTaken("db".into())));
}

#[test]
fn whoever_needs_approval_waits_and_is_signed_nothing() {
    let mut state = state();
    commit(&mut state, vec![ticket_with(7, |it| it.approve = true)]);
    let csr = csr();
    let ask = |csr: &[u8]| request(7, WireRole::Worker, csr.to_vec());
    let Ok(Admission::Wait(change, _)) = decide(&state, ask(&csr)) else {
        panic!("it waits");
    };
    commit(&mut state, vec![*change]);
    let Ok(Admission::Waits { waiting, until }) = decide(&state, ask(&csr)) else {
        panic!("it still waits");
    };
    assert_eq!((waiting.name.as_str(), until), ("web", NOW + 1));

    let ticket = state.tickets().find(|it| it.approve).expect("there").clone();
    assert_eq!(
        approve(&state, &ticket, &waiting, NOW + 1),
        Err(Refusal::Expired(0)),
        "who waits lapses with the ticket"
    );
    let new = approve(&state, &ticket, &waiting, NOW).expect("approved");
    let node = new.node;
    let key = NodeKey {
        key_id: waiting.key_id.clone(),
        ..Default::default()
    };
    commit(&mut state, new.changes(key, NOW));
    assert_eq!(decide(&state, ask(&csr)), Ok(Admission::Known(node)));
}

#[test]
fn who_was_admitted_hears_of_it_though_its_ticket_is_gone() {
    let mut state = state();
    let csr = csr();
    let ask = |role| request(1, role, csr.clone());
    let node = admit(&mut state, ask(WireRole::Worker));
    let another = EnrolRequest {
        ticket_secret: vec![99; 16],
        ..ask(WireRole::Worker)
    };
    assert_eq!(
        decide(&state, another),
        Err(Refusal::Unknown),
        "its ticket is there: it has to show it"
    );
    let ticket = state.node(node).expect("admitted").ticket_id.clone();
    let ticket = state.tickets().find(|it| it.id == ticket).expect("there").clone();
    commit(&mut state, vec![delete(&ticket)]);
    assert_eq!(decide(&state, ask(WireRole::Worker)), Ok(Admission::Known(node)));
    assert_eq!(decide(&state, ask(WireRole::Manager)), Err(Refusal::Unknown));
    let stranger = request(1, WireRole::Worker, self::csr());
    assert_eq!(decide(&state, stranger), Err(Refusal::Unknown));
}

#[test]
fn a_rejected_key_is_told_so() {
    let mut state = state();
    commit(&mut state, vec![ticket_with(7, |it| it.approve = true)]);
    let csr = csr();
    let Ok(Admission::Wait(change, ticket)) = decide(&state, request(7, WireRole::Worker, csr.clone()))
    else {
        panic!("it waits");
    };
    commit(&mut state, vec![*change]);
    let judgement = JudgeWaiting {
        ticket_id: ticket.to_wire(),
        key_id: csr::public_key(&csr).expect("a key").key_id().to_wire(),
        admit: false,
    };
    let judgement = Change {
        change: Some(Step::JudgeWaiting(judgement)),
    };
    commit(&mut state, vec![judgement]);
    let refused = decide(&state, request(7, WireRole::Worker, csr));
    assert_eq!(refused, Err(Refusal::Rejected));
}

#[test]
fn an_address_is_one_that_others_can_dial() {
    for good in [
        "10.0.0.1:7443",
        "manager-1.example.org:1",
        "[::1]:7443",
        "m_1:65535",
    ] {
        assert_eq!(advertised(good).as_deref(), Ok(good));
    }
    for bad in [
        "",
        "10.0.0.1",
        ":7443",
        "a:0",
        "a:65536",
        "[::]:1x",
        "a b:1",
        "http://a:1",
        "::1:7443",
        "0.0.0.0:1",
    ] {
        assert!(advertised(bad).is_err(), "{bad}");
    }
}

#[test]
fn what_a_node_says_of_itself_is_cut() {
    let description = bounded(NodeDescription {
        hostname: "x\n".repeat(1_000),
        features: vec![Default::default(); 1_000],
        resources: vec![Default::default(); 1_000],
        ..Default::default()
    });
    assert_eq!(
        (
            description.hostname.len(),
            description.features.len(),
            description.resources.len()
        ),
        (TEXT_CHARS, FEATURES, OFFERS)
    );
    assert!(!description.hostname.contains('\n'));
}

/// Admits a manager named "web", and then a worker with a token that was created for its machine.
fn machine_with_two_roles() -> (State, NodeId, NodeId) {
    let mut state = state();
    let manager = admit(&mut state, request(2, WireRole::Manager, csr()));
    let token = Ticket {
        id: vec![7; 16],
        role: WireRole::Worker.into(),
        secret_hash: secret(7).hash().to_vec(),
        expires_at: NOW + 1,
        uses_left: 2,
        for_node: "web".into(),
        companion_id: manager.to_wire(),
        ..Default::default()
    };
    commit(&mut state, vec![create(token)]);
    let worker = admit(&mut state, request(7, WireRole::Worker, csr()));
    (state, manager, worker)
}

#[test]
fn second_role_shares_the_name_and_labels_of_its_machine() {
    let (state, manager, worker) = machine_with_two_roles();
    let named = state.named::<Node>("web").expect("the machine");
    assert_eq!(named.id, worker.to_wire());
    assert_eq!(named.machine_role(), WireRole::Manager);
    assert_eq!(named.labels, state.node(manager).expect("listed").labels);
    let third = decide(&state, request(7, WireRole::Worker, csr()));
    assert_eq!(third, Err(Refusal::NameTaken("web".into())));
}

#[test]
fn remaining_record_keeps_the_name_and_loses_the_other_role() {
    let (state, manager, worker) = machine_with_two_roles();
    for (removed, role) in [(manager, WireRole::Worker), (worker, WireRole::Manager)] {
        let mut state = state.clone();
        let change = delete(state.node(removed).expect("listed"));
        commit(&mut state, vec![change]);
        assert_eq!(
            state.named::<Node>("web").expect("the machine").machine_role(),
            role
        );
    }
}

#[test]
fn worker_cannot_claim_the_machine_of_a_manager() {
    let mut state = state();
    admit(&mut state, request(2, WireRole::Manager, csr()));
    let exact = EnrolRequest {
        require_name: true,
        ..request(1, WireRole::Worker, csr())
    };
    assert_eq!(decide(&state, exact), Err(Refusal::DuplicateName("web".into())));
    let worker = admit(&mut state, request(1, WireRole::Worker, csr()));
    let mut claim = state.node(worker).expect("listed").clone();
    claim.set_companion_role(WireRole::Manager);
    commit(&mut state, vec![replace(claim)]);
    let record = state.node(worker).expect("listed");
    assert_eq!(
        (&*record.name, record.machine_role()),
        ("web-2", WireRole::Worker)
    );
}
