//! The messages of delegated programs, as the golden file names them.

use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, PeerBody, ReplyKind, RequestKind};
use torc_protocol::register::{ProposerRequest, UpdateId};
use torc_protocol::wire::Blob;
use torc_protocol::wire::delegation::{Delegation, HomeRequest, HomeRequestKind, Offer};
use torc_ring::{BucketId, Token};

use crate::samples::{digest, key, reply, request};

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let (bucket, token, label, attempt, op) = (BucketId(1), Token(2), Token(3), Hlc(4), OpId(5));
    let ask = |kind| {
        request(RequestKind::Home(Box::new(HomeRequest {
            bucket,
            token,
            kind,
        })))
    };
    let tell = |message| reply(ReplyKind::Delegation(Box::new(message)));
    let id = UpdateId {
        version: digest().version,
        oldest_open: Hlc(1),
    };
    let [program, primary, output] = ["p", "k", "o"].map(|it| Blob(it.into()));
    let offer = Offer {
        group: op,
        id,
        primary,
        is_update: true,
        output: output.clone(),
    };
    let verdict = Delegation::Verdict {
        id,
        has_committed: true,
        lane: op,
        label: Some(label),
    };
    let resolve = RequestKind::Proposer {
        key: key(),
        request: ProposerRequest::ResolveWithNext(id),
    };
    let (overtime, is_given) = (6, true);
    vec![
        ("home run", ask(HomeRequestKind::Run { program, overtime })),
        ("home merge label", ask(HomeRequestKind::MergeLabel(label))),
        ("home offer", tell(Delegation::Offer(offer))),
        (
            "home consent",
            tell(Delegation::Consent {
                attempt,
                op,
                is_given,
            }),
        ),
        ("home verdict", tell(verdict)),
        (
            "home acknowledged",
            tell(Delegation::Acknowledged { attempt, op }),
        ),
        ("home finished", tell(Delegation::Finished(output))),
        ("home returned", tell(Delegation::Returned)),
        ("home label", tell(Delegation::Label { key: token, label })),
        ("resolve with next", request(resolve)),
    ]
}
