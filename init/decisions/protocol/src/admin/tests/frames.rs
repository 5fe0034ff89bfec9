//! Tests of frames and requests.

use std::time::Duration;

use base::certificates::DAY;
use base::codec::DecodeError;
use base::exit::{CommandError, Exit};
use base::token::NodeRole;
use proptest::prelude::*;

use crate::admin::exchange::{AnswerError, ClientEvent, ClientExchange, ClientStep, parse_request, split_answer};
use crate::admin::frame::{Frame, max_length};
use crate::admin::request::{Base64Bytes, MAX_ADMIN_TTL, MAX_DRAIN_TIMEOUT, MAX_TTL};
use crate::admin::user::{UserRole, UserSpec};
use crate::admin::{ADMIN_REQUEST_TIMEOUT, AdminRequest};

fn sample_requests() -> Vec<AdminRequest> {
    let user = UserSpec {
        name: "bob".into(),
        groups: vec!["dev".into()],
        ttl: 30 * DAY,
        role: UserRole::ClusterAdmin,
        namespace: Some("shop".into()),
        allow_reserved: false,
    };
    vec![
        AdminRequest::Kubeconfig { certificate_request: Base64Bytes(vec![48; 300]), ttl: DAY },
        AdminRequest::Status { why: true, json: false },
        AdminRequest::Logs {
            unit: Some("kubelet.service".into()),
            follow: true,
            lines: 10,
            filter: Default::default(),
        },
        AdminRequest::SupportBundle {},
        AdminRequest::TokenCreate {
            role: NodeRole::ControlPlane,
            key: Base64Bytes(vec![7; 32]),
            ttl: DAY,
            uses: Some(1),
            ephemeral: false,
        },
        AdminRequest::TokenList {},
        AdminRequest::TokenRevoke { id: "3f9a1c0b7e".into() },
        AdminRequest::AdminAdd { key: crate::admin::sample::public_line(1, "ada"), role: None },
        AdminRequest::AdminRemove {
            key: "SHA256:5C+RSPN3nlxuQnSYrL963odKVePs0jLcRwhfsuwNN18".into(),
            allow_last: true,
        },
        AdminRequest::AdminList {},
        AdminRequest::UserCreate { user, certificate_request: Base64Bytes(vec![48; 300]) },
        AdminRequest::UserList {},
        AdminRequest::UserRevoke { name: "bob".into() },
        AdminRequest::Members {},
        AdminRequest::NodeRemove { name: "w-7".into(), drain_timeout: Some(300) },
        AdminRequest::NodeRemove { name: "w-7".into(), drain_timeout: None },
        AdminRequest::NodeFreeName { name: "w-7".into() },
    ]
}

#[test]
fn requests_read_back_and_unknown_fields_are_rejected() {
    let mut texts = String::new();
    for request in sample_requests() {
        let (_, frame) = ClientExchange::start(&request, 0).unwrap();
        assert_eq!(parse_request(&frame), Ok(request.clone()));
        // An unknown field is an error and is never ignored.
        let mut value: serde_json::Value = serde_json::from_slice(&request.to_json()).unwrap();
        value["unknown"] = serde_json::json!(1);
        let extended = Frame::Request(value.to_string().into_bytes()).encode().unwrap();
        assert_eq!(parse_request(&extended).unwrap_err().exit, Exit::BadInput, "{value}");
        for length in 0..frame.len() {
            assert!(parse_request(&frame[..length]).is_err(), "{request:?} cut to {length}");
        }
        texts += &format!("{request}\n{}\n", String::from_utf8(request.to_json()).unwrap());
    }
    insta::assert_snapshot!(texts);
}

#[test]
fn requests_out_of_bounds_are_rejected_with_a_fix() {
    let token = |role, uses, ttl, key_length| AdminRequest::TokenCreate {
        role,
        key: Base64Bytes(vec![7; key_length]),
        ttl,
        uses,
        ephemeral: false,
    };
    let remove = |name: &str, drain_timeout| AdminRequest::NodeRemove { name: name.to_owned(), drain_timeout };
    let logs = |unit: &str, lines| AdminRequest::Logs {
        unit: Some(unit.to_owned()),
        follow: false,
        lines,
        filter: Default::default(),
    };
    let invalid = [
        AdminRequest::Kubeconfig { certificate_request: Base64Bytes(vec![48; 1025]), ttl: DAY },
        AdminRequest::Kubeconfig { certificate_request: Base64Bytes(vec![48]), ttl: MAX_ADMIN_TTL + 1 },
        AdminRequest::Kubeconfig { certificate_request: Base64Bytes(vec![48]), ttl: 0 },
        token(NodeRole::Worker, None, MAX_TTL + 1, 32),
        token(NodeRole::ControlPlane, Some(1), model::cluster_records::NEVER, 32),
        token(NodeRole::Worker, Some(0), DAY, 32),
        token(NodeRole::Worker, Some(10_001), DAY, 32),
        token(NodeRole::ControlPlane, None, DAY, 32),
        token(NodeRole::ControlPlane, Some(2), DAY, 32),
        token(NodeRole::Worker, None, DAY, 31),
        logs("-f", 1),
        logs("kubelet", 1_000_001),
        AdminRequest::TokenRevoke { id: "3F9A1C0B7E".into() },
        AdminRequest::AdminAdd { key: "ssh-rsa AAAA bob".into(), role: None },
        AdminRequest::AdminRemove { key: "x".repeat(2049), allow_last: false },
        AdminRequest::UserRevoke { name: "../bob".into() },
        remove("../w-7", None),
        AdminRequest::NodeFreeName { name: "w 7".into() },
        remove("w-7", Some(0)),
        remove("w-7", Some(MAX_DRAIN_TIMEOUT + 1)),
    ];
    for request in invalid {
        let error = request.validate().unwrap_err();
        assert!(
            error.exit == Exit::BadInput
                && !error.report.fix[0].is_empty()
                && error.report.state == "Nothing was changed.",
            "{request:?}"
        );
    }
}

#[test]
fn session_timeout_includes_the_drain_timeout() {
    for request in sample_requests() {
        let drain_timeout = match request {
            AdminRequest::NodeRemove { drain_timeout: Some(seconds), .. } => seconds,
            _ => 0,
        };
        assert_eq!(request.session_timeout(), ADMIN_REQUEST_TIMEOUT + Duration::from_secs(drain_timeout), "{request}");
    }
}

#[test]
fn client_limits_the_answer_and_reads_nothing_after_its_end() {
    let start = |max| ClientExchange::start(&AdminRequest::UserList {}, max).unwrap().0;
    let data = |length: usize| Frame::Data(vec![b'x'; length]).encode().unwrap();
    let mut client = start(5);
    assert_eq!(client.max_frame_length(), max_length::ANSWER);
    assert_eq!(client.handle(&ClientEvent::Message(&data(3))), ClientStep::Data(b"xxx".to_vec()));
    assert_eq!(client.handle(&ClientEvent::Message(&data(0))), ClientStep::Data(Vec::new()));
    assert_eq!(client.handle(&ClientEvent::Message(&data(2))), ClientStep::Data(b"xx".to_vec()));
    assert_eq!(client.handle(&ClientEvent::Message(&data(1))), ClientStep::Invalid(AnswerError::TooLong(5)));
    assert_eq!(
        (client.max_frame_length(), client.handle(&ClientEvent::Message(&data(1)))),
        (0, ClientStep::Invalid(AnswerError::ConnectionClosed))
    );

    let mut done = start(5);
    assert_eq!(done.handle(&ClientEvent::Message(&Frame::Done(6).encode().unwrap())), ClientStep::Done(6));
    assert_eq!(done.handle(&ClientEvent::Closed), ClientStep::Invalid(AnswerError::ConnectionClosed));
    let error = CommandError::new(Exit::Failure, "what", "why", "fix");
    let failed = Frame::Failed(error.clone()).encode().unwrap();
    assert_eq!(start(5).handle(&ClientEvent::Message(&failed)), ClientStep::Failed(error));
    let request = Frame::Request(b"{}".to_vec()).encode().unwrap();
    assert_eq!(
        start(5).handle(&ClientEvent::Message(&request)),
        ClientStep::Invalid(AnswerError::UnexpectedFrame("request"))
    );
    assert_eq!(start(5).handle(&ClientEvent::TimedOut), ClientStep::Invalid(AnswerError::TimedOut));
    assert_eq!(start(5).handle(&ClientEvent::Closed), ClientStep::Invalid(AnswerError::ConnectionClosed));
}

#[test]
fn error_keeps_its_names_on_the_wire() {
    let frame = Frame::Failed(CommandError::new(Exit::Rejected, "a", "b", "d").with_state("c"));
    let bytes = [&[1, 4], br#"{"exit":7,"what":"a","why":["b"],"state":"c","fix":["d"]}"#.as_slice()].concat();
    assert_eq!((frame.encode().unwrap(), Frame::decode(&bytes).unwrap()), (bytes, frame));
    let newer = [&[1, 4], br#"{"exit":99,"what":"a","why":[],"state":"","fix":[],"more":{}}"#.as_slice()].concat();
    assert!(matches!(Frame::decode(&newer), Ok(Frame::Failed(error)) if error.exit == Exit::Failure));
}

#[test]
fn frames_are_limited_by_kind() {
    assert!(Frame::Data(vec![0; max_length::DATA_BODY]).encode().is_ok());
    let too_long = Frame::Data(vec![0; max_length::DATA_BODY + 1]).encode();
    assert!(matches!(too_long, Err(DecodeError::TooLong { max: max_length::DATA, .. })));
    let request = [&[1, 1][..], &vec![b' '; max_length::REQUEST - 1]].concat();
    assert!(matches!(Frame::decode(&request), Err(DecodeError::TooLong { max: max_length::REQUEST, .. })));
    assert!(Frame::decode(&[1, 3]).is_err() && Frame::decode(&[1, 3, 0, 0]).is_err());
    // Long texts are truncated, so every error fits in a frame.
    let long_text = "ü".repeat(5000);
    let mut error = CommandError::new(Exit::Failure, &long_text, "why", "fix");
    error.report.reasons = vec![long_text; 20];
    let truncated = Frame::decode(&Frame::Failed(error).encode().unwrap_or_default());
    assert!(matches!(&truncated, Ok(Frame::Failed(it)) if it.report.reasons[7..] == ["and 13 more"]), "{truncated:?}");
}

#[test]
fn long_reason_keeps_its_fix_and_shows_the_cut() {
    let reason = format!("1.38.0-1 drops {}. Fix: migrate or delete these objects", ["team/object"; 60].join(", "));
    let frame = Frame::Failed(CommandError::new(Exit::Rejected, "refused", reason, "fix")).encode().unwrap();
    let Ok(Frame::Failed(error)) = Frame::decode(&frame) else { panic!("no error") };
    assert!(error.report.reasons[0].ends_with(" [...]. Fix: migrate or delete these objects"), "{error:?}");
    assert_eq!(error.report.reasons[0].len(), 500);
}

proptest! {
    #[test]
    fn answers_are_reassembled_from_frames(bytes in prop::collection::vec(any::<u8>(), 0..100_000)) {
        let (mut client, _) = ClientExchange::start(&AdminRequest::SupportBundle {}, 100_000).unwrap();
        let mut received = Vec::new();
        for frame in split_answer(&bytes) {
            match client.handle(&ClientEvent::Message(&frame.encode().unwrap())) {
                ClientStep::Data(part) => received.extend(part),
                step => prop_assert!(false, "{step:?}"),
            }
        }
        prop_assert_eq!(received, bytes);
    }

    #[test]
    fn frames_of_any_bytes_do_not_panic(bytes: Vec<u8>) {
        let _ = Frame::decode(&bytes);
        let _ = parse_request(&[&[1, 1][..], &bytes].concat());
        if let Ok(frame) = Frame::decode(&bytes) && !matches!(frame, Frame::Failed(_)) {
            prop_assert_eq!(frame.encode(), Ok(bytes));
        }
    }

    #[test]
    fn logged_requests_have_no_control_characters(text: String) {
        for request in [
            AdminRequest::AdminRemove { key: text.clone(), allow_last: false },
            AdminRequest::Logs { unit: Some(text.clone()), follow: false, lines: 1, filter: Default::default() },
            AdminRequest::UserRevoke { name: text.clone() },
        ] {
            prop_assert!(!request.to_string().chars().any(char::is_control));
        }
    }
}
