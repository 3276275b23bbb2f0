//! The messages of the DNS server for tasks (RFC 1035). `outbound::name_server` decides on the answers.

use std::net::{IpAddr, Ipv4Addr};

use bulkhead_launcher_protocol::ipv6;
use hickory_resolver::proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::PTR;
use hickory_resolver::proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_resolver::proto::serialize::binary::{BinEncodable as _, BinEncoder};

/// TTL of the cluster's own records, in seconds. Addresses never change, but the replicas of a service do.
const TTL: u32 = 5;
/// Maximum size of a query. A real query has one name of at most 255 bytes, and a few options.
pub(crate) const MAX_QUERY_BYTES: usize = 1_024;
/// Maximum size of a UDP response for a client that accepts a large one (RFC 6891).
const MAX_DATAGRAM_BYTES: u16 = 8_192;

/// The protocol over which a query arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DnsTransport {
    Udp,
    Tcp,
}

/// The answer to a task's DNS query.
#[derive(Debug, PartialEq)]
pub(crate) enum DnsAnswer {
    /// The virtual addresses of the name. If there are none, the name does not exist.
    Addresses(Vec<Ipv4Addr>),
    /// The host name that answers a reverse lookup.
    HostName(String),
    /// Records from an external DNS server. If there are none, the name exists without the requested type.
    Records(Vec<Record>),
    NoSuchName,
    /// The external DNS servers did not answer.
    Failed,
    Unsupported,
}

/// A DNS query with one question.
#[derive(Debug)]
pub(crate) struct DnsQuery {
    metadata: Metadata,
    pub(crate) question: Query,
    /// The largest UDP response that the client accepts, if it supports EDNS.
    max_payload: Option<u16>,
}

impl DnsQuery {
    /// Parses a message. Returns `None` if it is not a valid query.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_QUERY_BYTES {
            return None;
        }
        let message = Message::from_vec(bytes).ok()?;
        let max_payload = message.edns.is_some().then(|| message.max_payload());
        let [question] = <[Query; 1]>::try_from(message.queries).ok()?;
        (message.metadata.message_type == MessageType::Query).then_some(Self {
            metadata: message.metadata,
            question,
            max_payload,
        })
    }

    /// Returns whether this is an ordinary lookup, as opposed to an update or a zone transfer.
    pub(crate) fn is_lookup(&self) -> bool {
        self.metadata.op_code == OpCode::Query
            && self.question.query_class() == DNSClass::IN
            && ![RecordType::AXFR, RecordType::IXFR].contains(&self.question.query_type())
    }

    /// Returns the queried name in lowercase, without the trailing dot.
    pub(crate) fn name(&self) -> String {
        let name = self.question.name().to_ascii().to_ascii_lowercase();
        name.strip_suffix('.').unwrap_or(&name).to_owned()
    }

    /// Returns the IP address of a reverse lookup, or `None` unless the queried name is a complete name in
    /// `in-addr.arpa` or `ip6.arpa`.
    pub(crate) fn reverse_address(&self) -> Option<IpAddr> {
        let network = self.question.name().parse_arpa_name().ok()?;
        (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
    }

    /// Encodes the response. A response that is too large for the transport is truncated and marked as such, so that the
    /// client retries over TCP. If `has_v6` is set, AAAA queries return the IPv6 counterparts of virtual addresses.
    pub(crate) fn respond(
        &self,
        answer: DnsAnswer,
        transport: DnsTransport,
        has_v6: bool,
    ) -> Option<Vec<u8>> {
        let (code, records) = self.records(answer, has_v6);
        let mut response = Message::response(self.metadata.id, self.metadata.op_code);
        response.metadata = Metadata::response_from_request(&self.metadata);
        response.metadata.response_code = code;
        response.metadata.recursion_available = true;
        response.add_query(self.question.clone()).add_answers(records);
        if self.max_payload.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_DATAGRAM_BYTES);
            response.set_edns(edns);
        }
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(match transport {
            DnsTransport::Udp => self.max_payload.unwrap_or(512).min(MAX_DATAGRAM_BYTES),
            DnsTransport::Tcp => u16::MAX,
        });
        response.emit(&mut encoder).ok()?;
        Some(bytes)
    }

    fn records(&self, answer: DnsAnswer, has_v6: bool) -> (ResponseCode, Vec<Record>) {
        let record_type = self.question.query_type();
        let record = |data| Record::from_rdata(self.question.name().clone(), TTL, data);
        match answer {
            DnsAnswer::Addresses(mut addresses) if !addresses.is_empty() => {
                // Many clients use only the first address. Resolvers choose the ID of a query at random.
                let first = usize::from(self.metadata.id) % addresses.len();
                addresses.rotate_left(first);
                let data = addresses.into_iter().filter_map(|address| match record_type {
                    RecordType::A | RecordType::ANY => Some(RData::A(address.into())),
                    RecordType::AAAA if has_v6 => Some(RData::AAAA(ipv6::to_ipv6(address).into())),
                    // The name exists but has no record of this type. After NXDOMAIN, a resolver would not query
                    // the other address family.
                    _ => None,
                });
                (ResponseCode::NoError, data.map(record).collect())
            }
            DnsAnswer::HostName(name) => {
                let name = Name::from_ascii(format!("{name}.")).ok();
                let data = name
                    .filter(|_| record_type == RecordType::PTR)
                    .map(|name| RData::PTR(PTR(name)));
                (ResponseCode::NoError, data.map(record).into_iter().collect())
            }
            DnsAnswer::Records(records) => (ResponseCode::NoError, records),
            DnsAnswer::Addresses(_) | DnsAnswer::NoSuchName => (ResponseCode::NXDomain, Vec::new()),
            DnsAnswer::Failed => (ResponseCode::ServFail, Vec::new()),
            DnsAnswer::Unsupported => (ResponseCode::NotImp, Vec::new()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn message(name: &str, record_type: RecordType) -> Message {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).expect("a name"), record_type));
        message
    }

    fn parse(message: &Message) -> Option<DnsQuery> {
        DnsQuery::parse(&message.to_vec().expect("an encodable message"))
    }

    pub(crate) fn query(name: &str, record_type: RecordType) -> DnsQuery {
        parse(&message(name, record_type)).expect("a valid query")
    }

    fn response(query: &DnsQuery, answer: DnsAnswer, transport: DnsTransport) -> Message {
        let bytes = query.respond(answer, transport, true).expect("a response");
        Message::from_vec(&bytes).expect("a well-formed response")
    }

    #[test]
    fn dns_response_contains_only_records_of_the_requested_type() {
        let address = || DnsAnswer::Addresses(vec![Ipv4Addr::new(10, 72, 0, 9)]);
        for (record_type, answer, code, expected) in [
            (RecordType::A, address(), ResponseCode::NoError, "10.72.0.9"),
            (
                RecordType::AAAA,
                address(),
                ResponseCode::NoError,
                "fd62:756c:6b68::a48:9",
            ),
            (RecordType::MX, address(), ResponseCode::NoError, ""),
            (
                RecordType::PTR,
                DnsAnswer::HostName("shop_db".into()),
                ResponseCode::NoError,
                "shop_db.",
            ),
            (
                RecordType::A,
                DnsAnswer::Addresses(Vec::new()),
                ResponseCode::NXDomain,
                "",
            ),
            (RecordType::A, DnsAnswer::Failed, ResponseCode::ServFail, ""),
        ] {
            let response = response(&query("API.", record_type), answer, DnsTransport::Udp);
            let data: String = response
                .answers
                .iter()
                .map(|record| record.data.to_string())
                .collect();
            assert_eq!(
                (response.metadata.id, response.metadata.response_code, &*data),
                (7, code, expected)
            );
        }
    }

    #[test]
    fn large_dns_response_is_truncated_only_over_udp_without_edns() {
        let plain = query("tasks.api.", RecordType::A);
        let mut extended = message("tasks.api.", RecordType::A);
        extended.set_edns(Edns::new().set_max_payload(4_096).clone());
        let extended = parse(&extended).expect("a valid query");
        for (query, transport, expected) in [
            (&plain, DnsTransport::Udp, (true, 30)),
            (&plain, DnsTransport::Tcp, (false, 100)),
            (&extended, DnsTransport::Udp, (false, 100)),
        ] {
            let addresses = (0..100).map(|last| Ipv4Addr::new(10, 64, 0, last)).collect();
            let response = response(query, DnsAnswer::Addresses(addresses), transport);
            assert_eq!((response.metadata.truncation, response.answers.len()), expected);
        }
    }

    #[test]
    fn invalid_dns_query_gets_no_response() {
        assert!(DnsQuery::parse(b"").is_none() && DnsQuery::parse(&[0xff; 512]).is_none());
        assert!(parse(&Message::new(7, MessageType::Query, OpCode::Query)).is_none());
        assert!(parse(&message("api.", RecordType::A).into_response()).is_none());
    }
}
