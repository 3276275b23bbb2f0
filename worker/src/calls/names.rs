//! The DNS server of tasks (RFC 1035). It knows the services and outside hosts that the task may call, and no other name.
//!
//! Most programs find these names in their hosts file. Those that use DNS get the same addresses here, and NXDOMAIN at once for any other name.

use std::net::Ipv4Addr;

use bulkhead_launcher::twin;
use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Rtype, StaticCompressor};
use domain::rdata::{A, Aaaa};

/// For so many seconds a program may go by an answer. The addresses never change; a name that is none may be one after an update.
const TTL: u32 = 5;
/// Bytes of the addresses of one answer, each with 12 before it. More would not fit a datagram that every program takes (RFC 1035, section
/// 4.2.1).
const ROOM: usize = 24 * (12 + 4);

/// The answer to one question; nothing for what is none. `find` has the addresses of a name in small letters, and their twins are told to
/// who has IPv6.
pub(super) fn answer(question: &[u8], has_v6: bool, find: impl Fn(&str) -> Vec<Ipv4Addr>) -> Option<Vec<u8>> {
    let question = Message::from_slice(question).ok()?;
    let asked = question.sole_question().ok()?;
    if question.header().qr() {
        return None; // an answer
    }
    let name = asked.qname().to_string().to_ascii_lowercase();
    let found = find(name.trim_end_matches('.'));
    let code = match found.is_empty() {
        true => Rcode::NXDOMAIN,
        false => Rcode::NOERROR,
    };
    let message = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
    let mut answer = message.start_answer(question, code).ok()?;
    answer.header_mut().set_aa(true);
    answer.header_mut().set_ra(true);
    let of_bytes = |bytes: usize| found.into_iter().take(ROOM / (12 + bytes));
    match asked.qtype() {
        Rtype::A => {
            for address in of_bytes(4) {
                answer.push((asked.qname(), TTL, A::new(address))).ok()?;
            }
        }
        Rtype::AAAA if has_v6 => {
            for address in of_bytes(16) {
                let twin = Aaaa::new(twin::of(address));
                answer.push((asked.qname(), TTL, twin)).ok()?;
            }
        }
        // The name exists, but not with what was asked for. A program that heard it did not exist would not ask for its other address.
        _ => {}
    }
    Some(answer.finish().into_target())
}

#[cfg(test)]
mod tests {
    use domain::base::Name;

    use super::*;

    /// The code of the answer, its addresses, and its length.
    fn ask(name: &str, kind: Rtype) -> (Rcode, Vec<String>, usize) {
        let name: Name<Vec<u8>> = name.parse().expect("a name");
        let mut question = MessageBuilder::new_vec().question();
        question.header_mut().set_id(7);
        question.push((name, kind)).expect("room");
        let find = |name: &str| match name {
            "api" => vec![Ipv4Addr::new(10, 72, 0, 9)],
            "tasks.api" => vec![Ipv4Addr::new(10, 64, 0, 9); 100],
            _ => Vec::new(),
        };
        let bytes = answer(&question.finish(), true, find).expect("an answer");
        let answer = Message::from_slice(&bytes).expect("a message");
        assert!(answer.header().id() == 7 && answer.header().qr());
        let records = answer.answer().expect("whole");
        let shown = |it: domain::base::ParsedRecord<'_, [u8]>| {
            let record = it.into_any_record::<domain::rdata::AllRecordData<_, _>>();
            record.expect("an address").data().to_string()
        };
        let found = records.map(|it| shown(it.expect("whole"))).collect();
        (answer.header().rcode(), found, bytes.len())
    }

    #[test]
    fn known_names_have_an_address_and_others_do_not_exist() {
        let (code, found, _) = ask("API.", Rtype::A);
        assert_eq!((code, &*found.join(" ")), (Rcode::NOERROR, "10.72.0.9"));
        for (kind, number) in [(Rtype::A, 24), (Rtype::AAAA, 13)] {
            let (_, many, bytes) = ask("tasks.api.", kind);
            assert!(many.len() == number && bytes <= 512, "{bytes} bytes");
        }
        let (_, twin, _) = ask("api.", Rtype::AAAA);
        assert_eq!(twin, ["fd62:756c:6b68::a48:9"]);
        let (code, found, _) = ask("api.", Rtype::MX);
        assert_eq!((code, found.len()), (Rcode::NOERROR, 0));
        assert_eq!(ask("db.", Rtype::A).0, Rcode::NXDOMAIN);
    }

    #[test]
    fn what_is_no_question_gets_no_answer() {
        let nobody = |_: &str| Vec::new();
        assert_eq!(answer(b"", true, nobody), None);
        assert_eq!(answer(&[0xff; 512], true, nobody), None);
        let none = MessageBuilder::new_vec().question().finish();
        assert_eq!(answer(&none, true, nobody), None);
        let mut answered = MessageBuilder::new_vec();
        answered.header_mut().set_qr(true);
        let mut answered = answered.question();
        answered
            .push((Name::<Vec<u8>>::root_vec(), Rtype::A))
            .expect("room");
        assert_eq!(answer(&answered.finish(), true, nobody), None);
    }
}
