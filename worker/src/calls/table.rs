//! The table of which task on this node may call what, and who may call it. Each update from the worker replaces it whole.

use super::address;
use crate::proxy::balancer::Backend;
use bulkhead_identity::site::Site;
use bulkhead_launcher::message::{Destination, MAX_DESTINATIONS};
use bulkhead_proto::TaskId;
use bulkhead_proto::egress::{Egress, Host};
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::policy::{self, Access, Say};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{
    Call, CalledService, CalledServices, CalledTask, Carried, PortCertificate, PublishMode, Resident,
    ServiceSpec,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Where tasks look at the cluster that may: a name that no service can have.
pub(crate) const LOOKOUT: (&str, u16) = ("cluster.internal", 2375);

/// A service that tasks here may call, or that tasks here are of.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Called {
    /// What it says of its callers, where it has tasks here.
    pub say: Say,
    /// Services of tasks here that may call it.
    pub here: BTreeSet<String>,
    /// Its tasks that take calls, and where their nodes do; none where nobody here calls it.
    pub tasks: BTreeMap<TaskId, SocketAddr>,
    /// Services of tasks here that have a network in common with it, with the names that they have for it.
    pub known: BTreeMap<String, Vec<String>>,
}

/// What managers told of services that tasks here call or are of, by name.
pub(crate) type Services = BTreeMap<String, Called>;

/// Reads that; what is malformed is left out.
pub(crate) fn services(told: &CalledServices) -> Services {
    let one = |it: &CalledService| {
        let known = it.known.iter();
        let called = Called {
            say: Say::new(&it.callers, it.policy.as_ref()),
            here: it.here.iter().cloned().collect(),
            tasks: tasks(&it.tasks).collect(),
            known: known.map(|it| (it.service.clone(), it.names.clone())).collect(),
        };
        (it.name.clone(), called)
    };
    told.services.iter().map(one).collect()
}

/// Tasks with where their nodes take calls; what is malformed is left out.
pub(crate) fn tasks(told: &[CalledTask]) -> impl Iterator<Item = (TaskId, SocketAddr)> {
    told.iter().filter_map(|task| {
        let id = TaskId::try_from(task.task_id.as_slice()).ok()?;
        Some((id, task.address.parse().ok()?))
    })
}

/// A running task of this node that has a network.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Party {
    /// Its service's name.
    pub service: String,
    /// Whom it wants to call, those of its networks included.
    pub calls: Vec<Call>,
    /// Where it may call outside of the cluster.
    pub egress: Vec<Egress>,
    /// Its own ports that every worker publishes.
    pub published: BTreeSet<HostPort>,
    /// Whether its programs are given certificates.
    pub workload_api: bool,
    /// Whether they may look at the cluster.
    sees_cluster: bool,
    /// With what TLS of clients outside ends, by the port of the host that they call. Nothing: nobody may call there in plain text.
    pub sites: BTreeMap<u16, Option<Site>>,
    /// The ports of hosts by which it is called.
    entries: BTreeSet<u32>,
    /// The names that it knows from the beginning, of services and of places outside, with their addresses.
    pub names: BTreeMap<String, Ipv4Addr>,
}

impl Party {
    /// A task of the service of this name with this spec. Places outside that are malformed are left out: it cannot call them.
    pub(crate) fn new(service: &str, spec: &ServiceSpec, services: &Services) -> Self {
        let mut calls = spec.calls.clone();
        calls.extend(of_networks(service, services));
        let egress: Vec<Egress> = spec.egress.iter().filter_map(|it| it.try_into().ok()).collect();
        let hosts = egress.iter().filter_map(|it| match &it.host {
            Host::Name(name) => Some(name.as_str()),
            Host::Any | Host::Below(_) | Host::Network(..) => None,
        });
        let lookout = spec.sees_cluster.then_some(LOOKOUT.0);
        let names = calls.iter().flat_map(names_of).chain(hosts).chain(lookout);
        let everywhere = spec
            .ports
            .iter()
            .filter(|it| it.mode() == PublishMode::Unspecified);
        let published = everywhere.filter_map(|it| Some(HostPort::new(it.target.try_into().ok()?, it.udp)));
        Party {
            service: service.to_owned(),
            names: address::of_names(names),
            calls,
            published: published.collect(),
            workload_api: spec.workload_api,
            sees_cluster: spec.sees_cluster,
            sites: BTreeMap::new(),
            entries: spec.ports.iter().map(|it| it.host).collect(),
            egress,
        }
    }

    /// Which of those names has this address.
    pub(crate) fn name_at(&self, at: Ipv4Addr) -> Option<&String> {
        self.names
            .iter()
            .find_map(|(name, it)| (*it == at).then_some(name))
    }

    /// The service that it calls by this name.
    pub(crate) fn call_of(&self, name: &str) -> Option<&Call> {
        self.calls
            .iter()
            .find(|it| names_of(it).any(|known| known == name))
    }

    /// Where its calls are answered now. Of places outside that are many, each address counts: the node judges the call.
    pub(crate) fn open(&self, services: &Services) -> Vec<Destination> {
        let at = |address, port| Destination { address, port };
        let lookout = self.sees_cluster.then(|| at(self.names[LOOKOUT.0], LOOKOUT.1));
        let outside = self.egress.iter().map(|it| match &it.host {
            Host::Name(name) => at(self.names[name], it.port),
            Host::Network(address, 32) => at(*address, it.port),
            Host::Any | Host::Below(_) | Host::Network(..) => at(Ipv4Addr::UNSPECIFIED, it.port),
        });
        let mut by_name = Vec::new();
        let mut tasks = Vec::new();
        for call in &self.calls {
            if let Some(called) = self.may_call(call, services).filter(|it| !it.tasks.is_empty()) {
                let port = u16::try_from(call.port).unwrap_or(0);
                by_name.extend(names_of(call).map(|name| at(self.names[name], port)));
                let addresses = called.tasks.keys().map(|task| address::of_task(*task));
                tasks.push(addresses.map(move |address| at(address, port)));
            }
        }
        let mut known = BTreeSet::new();
        let all = lookout.into_iter().chain(outside).chain(by_name);
        let all = all.chain(tasks.into_iter().flatten());
        all.filter(|it| known.insert(*it))
            .take(MAX_DESTINATIONS)
            .collect()
    }

    /// The service of one of its calls, if that lets it.
    fn may_call<'a>(&self, call: &Call, services: &'a Services) -> Option<&'a Called> {
        let called = services.get(&call.service)?;
        called.here.contains(&self.service).then_some(called)
    }
}

/// The calls that a service may make in its networks, one for each name.
fn of_networks<'a>(service: &'a str, services: &'a Services) -> impl Iterator<Item = Call> + 'a {
    let known = services
        .iter()
        .filter_map(move |(name, called)| Some((name, called.known.get(service)?)));
    known.flat_map(|(name, aliases)| {
        aliases.iter().map(|alias| Call {
            service: name.clone(),
            alias: alias.clone(),
            port: 0,
        })
    })
}

/// What the programs of a caller call the service.
fn names_of(call: &Call) -> impl Iterator<Item = &str> {
    let alias = Some(&*call.alias).filter(|it| !it.is_empty());
    std::iter::once(&*call.service).chain(alias)
}

/// Whom a task means.
#[derive(Debug, PartialEq)]
pub(crate) struct Meant<'a> {
    /// The service.
    pub service: &'a str,
    /// The one of its tasks that has the address; none where that is the service's.
    pub only: Option<Backend>,
}

/// All of it.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Table {
    /// The services.
    pub services: Services,
    /// Where the cluster's nodes are: no task may call there as if it were outside.
    pub nodes: BTreeSet<IpAddr>,
    /// The tasks of this node.
    pub parties: BTreeMap<TaskId, Party>,
    /// Whether a port of this node leads to tasks on others.
    pub leads_on: bool,
}

impl Table {
    /// The table that comes after this one. What is malformed is left out.
    ///
    /// Certificates of web sites that are known are not read again, and stay where the worker has them no more: it forgets those of a task that
    /// is to stop, which still answers its last clients.
    pub(crate) fn next(&self, carried: &Carried) -> Self {
        let mut services = carried.called.as_ref().map(services).unwrap_or_default();
        if planted(Bug::KeepsOldReplicas) {
            services.extend(self.services.clone());
        }
        let party = |it: &Resident| {
            let task = TaskId::try_from(&it.task_id[..]).ok()?;
            let known = self.parties.get(&task).map(|it| &it.sites);
            let site = |it: &PortCertificate| {
                let port = it.port.try_into().ok()?;
                let known = known.and_then(|it| it.get(&port)?.clone());
                let known = known.filter(|known| it.pem.is_empty() || known.is_of(&it.pem));
                Some((port, known.or_else(|| Site::from_pem(&it.pem).ok())))
            };
            let party = Party {
                sites: it.certificates.iter().filter_map(site).collect(),
                ..Party::new(&it.service, it.spec.as_ref()?, &services)
            };
            Some((task, party))
        };
        let parties: BTreeMap<_, _> = carried.tasks.iter().filter_map(party).collect();
        let nodes = carried.published.iter().flat_map(|it| &it.nodes);
        let published = carried.published.iter().flat_map(|it| &it.services);
        let mut published = published.flat_map(|it| tasks(&it.tasks));
        Self {
            services,
            nodes: nodes.filter_map(|it| it.parse().ok()).collect(),
            leads_on: published.any(|(task, _)| !parties.contains_key(&task)),
            parties,
        }
    }

    /// A task of this node; an error where it ended a moment ago.
    pub(crate) fn party(&self, task: TaskId) -> io::Result<&Party> {
        Ok(self.parties.get(&task).ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Whom a task means by an address and port, where it may call that.
    pub(crate) fn called(&self, caller: TaskId, to: SocketAddrV4) -> Option<Meant<'_>> {
        let party = self.parties.get(&caller)?;
        let on_port = |it: &&Call| it.port == 0 || it.port == u32::from(to.port());
        party.calls.iter().filter(on_port).find_map(|call| {
            let service = &call.service;
            let called = party.may_call(call, &self.services)?;
            if names_of(call).any(|name| party.names[name] == *to.ip()) {
                return Some(Meant { service, only: None });
            }
            let mut tasks = called.tasks.iter();
            let (task, at) = tasks.find(|(task, _)| address::of_task(**task) == *to.ip())?;
            let only = Some(self.backend(*task, *at));
            Some(Meant { service, only })
        })
    }

    /// Whether a task means the cluster itself, which it may look at.
    pub(crate) fn is_lookout(&self, caller: TaskId, to: SocketAddrV4) -> bool {
        let party = self.parties.get(&caller).filter(|it| it.sees_cluster);
        party.is_some_and(|it| (it.names[LOOKOUT.0], LOOKOUT.1) == (*to.ip(), to.port()))
    }

    /// The addresses of the tasks of a service that a task calls by this name.
    pub(crate) fn tasks_of(&self, caller: TaskId, name: &str) -> Vec<Ipv4Addr> {
        let party = self.parties.get(&caller);
        let called = party.and_then(|party| party.may_call(party.call_of(name)?, &self.services));
        let tasks = called.into_iter().flat_map(|it| it.tasks.keys());
        tasks.map(|task| address::of_task(*task)).collect()
    }

    /// How a task that takes calls is reached from here.
    pub(crate) fn backend(&self, task: TaskId, at: SocketAddr) -> Backend {
        let at = (!self.parties.contains_key(&task)).then_some(at);
        Backend { task, port: 0, at }
    }

    /// What a service, or [`policy::OUTSIDE`], may say at a [`policy::place`] of a task of this node.
    pub(crate) fn access(&self, caller: &str, called: TaskId, place: &str) -> Access {
        if !self.parties.contains_key(&called) {
            return Access::Refused;
        }
        if planted(Bug::AsksNoPolicy) {
            return Access::Any;
        }
        match (caller, self.say(called)) {
            (policy::OUTSIDE, say) => say.map_or(Access::Any, |it| it.outside(place)),
            (caller, say) => say.map_or(Access::Refused, |it| it.access(caller, place)),
        }
    }

    /// Services that say something else of their callers than in a table before.
    pub(crate) fn judging_anew<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a str> {
        let changed = |(name, it): &(&String, &Called)| {
            let before = before.services.get(*name);
            before.is_some_and(|before| before.say != it.say)
        };
        self.services.iter().filter(changed).map(|(name, _)| &**name)
    }

    /// What the service of a task of this node says of its callers.
    pub(crate) fn say(&self, called: TaskId) -> Option<&Say> {
        let service = &self.parties.get(&called)?.service;
        self.services.get(service).map(|it| &it.say)
    }

    /// With what TLS ends for clients outside that call this port of a node; nothing: the program hears what they say.
    ///
    /// # Errors
    /// Where TLS is to end and there is nothing to do it with.
    pub(crate) fn site(&self, called: TaskId, port: u16) -> io::Result<Option<Site>> {
        let Some(party) = self.parties.get(&called) else {
            return Ok(None);
        };
        match party.sites.get(&port) {
            Some(Some(site)) => Ok(Some(site.clone())),
            // Who does not say truly where a client came in cannot have it answered in plain text.
            None if party.sites.is_empty() || party.entries.contains(&port.into()) => Ok(None),
            Some(None) | None => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }

    /// Whether other nodes may have calls for a task of this one.
    pub(crate) fn is_called(&self, party: &Party) -> bool {
        let service = self.services.get(&party.service);
        !party.published.is_empty() || service.is_some_and(|it| it.say.is_any())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::PublishedPort;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

    fn task(n: u8) -> TaskId {
        TaskId::from_bytes([n; 16])
    }

    fn outside(text: &str) -> Egress {
        text.parse().expect("a place")
    }

    /// Task 1 is of web, which wants to call api and db on port 5432; db does not let it. Task 2 is of api.
    fn table() -> Table {
        let called = |callers: &[&str], at: Option<u8>| Called {
            say: Say::new(
                &callers.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>(),
                None,
            ),
            here: callers.iter().map(|it| (*it).to_owned()).collect(),
            tasks: at
                .map(|n| (task(n), ([10, 0, 0, n], 7_444).into()))
                .into_iter()
                .collect(),
            known: BTreeMap::new(),
        };
        let call = |service: &str, port| Call {
            service: service.into(),
            port,
            alias: if service == "api" {
                "backend".into()
            } else {
                String::new()
            },
        };
        let services = [
            ("api", called(&["web"], Some(2))),
            ("cache", called(&["web"], None)),
            ("db", called(&["api"], Some(3))),
        ];
        let party = |service: &str, spec| Party::new(service, &spec, &Services::new());
        let wants = vec![
            call("api", 8_080),
            call("db", 5_432),
            call("cache", 0),
            call("nobody", 0),
        ];
        let web = ServiceSpec {
            calls: wants,
            egress: ["a.org:443", "10.1.0.0/16:80"]
                .map(|it| outside(it).into())
                .into(),
            ..Default::default()
        };
        let port = |target, mode: PublishMode| PublishedPort {
            host: target,
            target,
            mode: mode.into(),
            ..Default::default()
        };
        let api = ServiceSpec {
            ports: vec![port(80, PublishMode::Unspecified), port(81, PublishMode::Host)],
            ..Default::default()
        };
        Table {
            services: services.map(|(name, it)| (name.to_owned(), it)).into(),
            nodes: BTreeSet::new(),
            parties: [(task(1), party("web", web)), (task(2), party("api", api))].into(),
            leads_on: false,
        }
    }

    #[test]
    fn a_task_calls_what_it_asked_for_and_what_lets_it() {
        let table = table();
        let web = &table.parties[&task(1)];
        let called = |name: &str, port| {
            let to = SocketAddrV4::new(web.names[name], port);
            table.called(task(1), to).map(|it| it.service)
        };
        assert_eq!(called("api", 8_080), Some("api"));
        assert_eq!(called("backend", 8_080), Some("api"));
        let alone = SocketAddrV4::new(table.tasks_of(task(1), "backend")[0], 8_080);
        let meant = table.called(task(1), alone).expect("a task of api");
        assert_eq!(meant.only.map(|it| (it.task, it.at)), Some((task(2), None)));
        assert!(table.tasks_of(task(1), "db").is_empty(), "it does not let web");
        assert_eq!(called("cache", 11_211), Some("cache"));
        for (name, port) in [("api", 22), ("db", 5_432), ("nobody", 80), ("a.org", 443)] {
            assert_eq!(called(name, port), None, "{name}:{port}");
        }
        let api = SocketAddrV4::new(web.names["api"], 8_080);
        assert_eq!(table.called(task(2), api), None);
        let place = |address, port| Destination { address, port };
        let open = [
            place(web.names["a.org"], 443),
            place(Ipv4Addr::UNSPECIFIED, 80),
            place(*api.ip(), 8_080),
            place(web.names["backend"], 8_080),
            place(*alone.ip(), 8_080),
        ];
        assert_eq!(
            web.open(&table.services),
            open,
            "a service without a task is refused as if nobody listened"
        );
    }

    #[test]
    fn where_tls_is_to_end_nobody_is_heard_in_plain_text() {
        let port = |host| PublishedPort {
            host,
            target: 80,
            ..Default::default()
        };
        let resident = |certificates: Vec<PortCertificate>| Resident {
            task_id: vec![1; 16],
            spec: Some(ServiceSpec {
                ports: vec![port(80), port(443)],
                ..Default::default()
            }),
            certificates,
            ..Default::default()
        };
        let next = |table: &Table, pem: &[&[u8]]| {
            let certificate = |pem: &&[u8]| PortCertificate {
                port: 443,
                pem: pem.to_vec(),
            };
            table.next(&Carried {
                tasks: vec![resident(pem.iter().map(certificate).collect())],
                ..Default::default()
            })
        };
        let is_plain = |table: &Table, port| table.site(task(1), port).is_ok_and(|it| it.is_none());
        let lost = next(&Table::default(), &[b""]);
        let said = [0, 80, 443, 444].map(|port| is_plain(&lost, port));
        assert_eq!(said, [false, true, false, false]);
        assert!(is_plain(&next(&lost, &[]), 443));

        // The worker forgets it before the last clients have come.
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let about = CertificateParams::new(["shop.example".to_owned()]).expect("a name");
        let pem = about.self_signed(&key).expect("a certificate").pem() + &key.serialize_pem();
        let given = next(&lost, &[pem.as_bytes()]);
        let site = given.site(task(1), 443).expect("it has one");
        assert!(site.is_some_and(|it| it.is_of(pem.as_bytes())));
        assert_eq!(next(&given, &[b""]), given);
        assert_eq!(next(&given, &[b"another"]), lost);
    }

    #[test]
    fn a_task_is_called_by_those_that_its_service_names_and_from_outside() {
        let table = table();
        for (caller, called, access) in [
            ("web", 2, Access::Any),
            ("db", 2, Access::Refused),
            ("web", 1, Access::Refused),
            ("web", 3, Access::Refused),
            (policy::OUTSIDE, 2, Access::Any),
            (policy::OUTSIDE, 3, Access::Refused),
        ] {
            assert_eq!(
                table.access(caller, task(called), "tcp/80"),
                access,
                "{caller} {called}"
            );
        }
        assert!(table.is_called(&table.parties[&task(2)]) && !table.is_called(&table.parties[&task(1)]));
    }
}
