//! The DNS server for tasks (RFC 1035). It resolves only the services and egress hosts that the task may
//! connect to.
//!
//! Most applications find these names in `/etc/hosts`. DNS returns the same addresses, and an immediate
//! NXDOMAIN for any other name.

use std::net::Ipv4Addr;

use bulkhead_launcher_protocol::ipv6;
use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Rtype, StaticCompressor};
use domain::rdata::{A, Aaaa};

/// Record TTL in seconds. Addresses never change, but an update can make a new name resolvable.
const TTL: u32 = 5;
/// Maximum size of the answer section in bytes; each record is 12 bytes plus the address. More would exceed
/// the 512-byte UDP limit (RFC 1035, section 4.2.1).
const MAX_ANSWER_BYTES: usize = 24 * (12 + 4);

/// Returns the response to a DNS query, or `None` if the message is not a valid query. `find` returns the
/// IPv4 addresses of a lowercase name. If `has_v6` is set, AAAA queries return their IPv6 counterparts.
pub(crate) fn handle_query(
    query: &[u8],
    has_v6: bool,
    find: impl Fn(&str) -> Vec<Ipv4Addr>,
) -> Option<Vec<u8>> {
    let query = Message::from_slice(query).ok()?;
    let question = query.sole_question().ok()?;
    if query.header().qr() {
        return None; // a response, not a query
    }
    let name = question.qname().to_string().to_ascii_lowercase();
    let found = find(name.trim_end_matches('.'));
    let code = if found.is_empty() {
        Rcode::NXDOMAIN
    } else {
        Rcode::NOERROR
    };
    let message = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
    let mut answer = message.start_answer(query, code).ok()?;
    answer.header_mut().set_aa(true);
    answer.header_mut().set_ra(true);
    let of_bytes = |bytes: usize| found.into_iter().take(MAX_ANSWER_BYTES / (12 + bytes));
    match question.qtype() {
        Rtype::A => {
            for address in of_bytes(4) {
                answer.push((question.qname(), TTL, A::new(address))).ok()?;
            }
        }
        Rtype::AAAA if has_v6 => {
            for address in of_bytes(16) {
                let ipv6_record = Aaaa::new(ipv6::to_ipv6(address));
                answer.push((question.qname(), TTL, ipv6_record)).ok()?;
            }
        }
        // The name exists but has no record of this type. After NXDOMAIN, a resolver would not query the
        // other address family.
        _ => {}
    }
    Some(answer.finish().into_target())
}

#[cfg(test)]
mod tests {
    use domain::base::Name;

    use super::*;

    /// Sends a query and returns the response code, the addresses and the response size.
    fn query(name: &str, kind: Rtype) -> (Rcode, Vec<String>, usize) {
        let name: Name<Vec<u8>> = name.parse().expect("a name");
        let mut question = MessageBuilder::new_vec().question();
        question.header_mut().set_id(7);
        question.push((name, kind)).expect("the message has space");
        let find = |name: &str| match name {
            "api" => vec![Ipv4Addr::new(10, 72, 0, 9)],
            "tasks.api" => vec![Ipv4Addr::new(10, 64, 0, 9); 100],
            _ => Vec::new(),
        };
        let bytes = handle_query(&question.finish(), true, find).expect("a response");
        let answer = Message::from_slice(&bytes).expect("a message");
        assert!(answer.header().id() == 7 && answer.header().qr());
        let records = answer.answer().expect("a well-formed message");
        let format_record = |parsed: domain::base::ParsedRecord<'_, [u8]>| {
            let record = parsed.into_any_record::<domain::rdata::AllRecordData<_, _>>();
            record.expect("an address").data().to_string()
        };
        let found = records
            .map(|record| format_record(record.expect("a well-formed message")))
            .collect();
        (answer.header().rcode(), found, bytes.len())
    }

    #[test]
    fn dns_resolves_known_names_and_returns_nxdomain_for_others() {
        let (code, found, _) = query("API.", Rtype::A);
        assert_eq!((code, &*found.join(" ")), (Rcode::NOERROR, "10.72.0.9"));
        for (kind, number) in [(Rtype::A, 24), (Rtype::AAAA, 13)] {
            let (_, many, bytes) = query("tasks.api.", kind);
            assert!(many.len() == number && bytes <= 512, "{bytes} bytes");
        }
        let (_, ipv6_record, _) = query("api.", Rtype::AAAA);
        assert_eq!(ipv6_record, ["fd62:756c:6b68::a48:9"]);
        let (code, found, _) = query("api.", Rtype::MX);
        assert_eq!((code, found.len()), (Rcode::NOERROR, 0));
        assert_eq!(query("db.", Rtype::A).0, Rcode::NXDOMAIN);
    }

    #[test]
    fn invalid_dns_query_gets_no_response() {
        let no_names = |_: &str| Vec::new();
        assert_eq!(handle_query(b"", true, no_names), None);
        assert_eq!(handle_query(&[0xff; 512], true, no_names), None);
        let none = MessageBuilder::new_vec().question().finish();
        assert_eq!(handle_query(&none, true, no_names), None);
        let mut answered = MessageBuilder::new_vec();
        answered.header_mut().set_qr(true);
        let mut answered = answered.question();
        answered
            .push((Name::<Vec<u8>>::root_vec(), Rtype::A))
            .expect("the message has space");
        assert_eq!(handle_query(&answered.finish(), true, no_names), None);
    }
}
