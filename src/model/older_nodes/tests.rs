//! Checks that both forms carry the same meaning. The upgrade tests try them with real older nodes.

use std::sync::Arc;
use std::time::Duration;

use super::{CALLS_LEVEL, CallCodec};
use crate::blob::Blob;
use crate::call::{Answer, Call, EndWorkers, ReadActivity, ReadBlob, ReadBlobPart, Reply, StoreLiveFiles, StorePiece};
use crate::file::FileContent;
use crate::id::{Actor, AttemptKey, Dot, Generation, NodeId, ObjectId};
use crate::job::{CacheKey, Submission};
use crate::released;
use crate::request::{ErrorCode, JobToCreate, Receipt, Request, RequestError};
use crate::restart::{RestartOrder, RestartState};
use crate::spec::Spec;
use crate::stored::FileRequest;
use crate::time::Timestamp;
use crate::tunnel::{FilesFor, StoredFiles, Target, TunnelRequest};
use crate::wire::{BlobPart, Frame, Message};

const OLDER: u16 = CALLS_LEVEL - 1;
const ATTEMPT: AttemptKey = AttemptKey {
    job: ObjectId(7),
    claim: Dot { actor: Actor { node: NodeId(1), generation: Generation(2) }, counter: 3 },
};

fn blob() -> Blob {
    Blob::new("bytes".to_owned())
}

fn assert_round_trips(frame: &Frame) {
    let [older, present] = [OLDER, CALLS_LEVEL].map(|level| frame.to_vec(level).unwrap());
    assert_ne!(older, present);
    assert_eq!(Frame::read(&older).as_ref(), Ok(frame));
    assert_eq!(Frame::read(&present).as_ref(), Ok(frame));
}

#[test]
fn requests_and_short_calls_have_the_released_form_for_older_nodes() {
    let content = FileContent::Piece(blob().reference());
    let submission = Submission {
        file: Some(Box::new(content.clone())),
        ..Submission::new(Spec::default(), Timestamp(5), NodeId(1), Vec::new())
    };
    let file = JobToCreate { id: content.id(), submission: Arc::new(submission), blob: Some(blob()), imported: None };
    let jobs = vec![ObjectId(1), ObjectId(2)];
    let requests = [
        Request::Remove { jobs: jobs.clone() },
        Request::Keep { jobs, ttl: Duration::from_hours(3), token: None },
        Request::UseFile { file: file.id, usage: FileRequest::default() },
        Request::StoreFile { file: file.clone(), usage: None, accept_without_ownership: false },
        Request::StoreFile { file, usage: Some(FileRequest::default()), accept_without_ownership: true },
    ];
    let calls = [
        Frame::Call { id: 1, call: ReadActivity { job: Some(ObjectId(1)) }.into() },
        Frame::Call { id: 2, call: ReadBlobPart { blob: blob().id(), part: 3 }.into() },
        Frame::Answer { id: 2, answer: Ok(Answer::ReadBlobPart(BlobPart::Busy)) },
        Frame::Answer { id: 3, answer: Ok(Answer::ReadLog(Err("no log".to_owned()))) },
    ];
    for frame in requests.into_iter().map(|request| Frame::Message(Message::Request { call: 9, request })).chain(calls)
    {
        assert_round_trips(&frame);
        let released = released::Frame::read(&frame.to_vec(OLDER).unwrap()).unwrap();
        assert_eq!(Frame::from(released.clone()), frame);
        assert_eq!(frame.into_released(), Some(released));
    }
}

#[test]
fn messages_about_stored_files_are_frames_of_their_own_for_older_nodes() {
    let known = Frame::Message(Message::Known { round: 1, horizon: 2, jobs: Vec::new() });
    assert_eq!(known.to_vec(OLDER).unwrap(), b"\x81\xa5Known\x93\x01\x02\x90");
    assert_round_trips(&known);
    assert_round_trips(&Frame::Message(Message::RemovedAttempts { claims: vec![ATTEMPT.claim] }));
    assert_round_trips(&Frame::Message(Message::ReleasedFiles { files: vec![ObjectId(1)] }));
}

/// Sends a call and its replies, and checks that they arrive unchanged.
fn exchange(level: u16, call: &Call, replies: &[Reply]) {
    let (mut caller, mut called) = (CallCodec::default(), CallCodec::default());
    let values = caller.write_call(call.clone(), level).unwrap();
    let arrived: Vec<Call> = values.iter().filter_map(|value| called.read_call(value).unwrap()).collect();
    assert_eq!(arrived, std::slice::from_ref(call));
    for reply in replies {
        let values = called.write_reply(reply.clone()).unwrap();
        let mut arrived: Vec<Reply> = values.iter().map(|value| caller.read_reply(value).unwrap()).collect();
        assert_eq!(arrived.pop().as_ref(), Some(reply));
        assert!(arrived.iter().all(|earlier| *earlier == Reply::Working));
    }
}

#[test]
fn calls_on_a_connection_get_their_answers_and_refusals_in_both_forms() {
    let (piece, attempt) = (blob().reference(), ATTEMPT);
    let receipt = Receipt { stored: 1, wanted: 2, replicas: vec![NodeId(1)] };
    let cases: [(Call, Answer); 5] = [
        (
            StorePiece { piece, usage: FileRequest::default(), encoding: Default::default() }.into(),
            Answer::StorePiece(receipt),
        ),
        (RestartOrder::default().into(), Answer::Restart(RestartState::default())),
        (StoreLiveFiles { attempt, purpose: FilesFor::Client }.into(), Answer::StoreLiveFiles(StoredFiles::default())),
        (EndWorkers { attempt, spec: CacheKey::of(&Spec::default()) }.into(), Answer::EndWorkers(())),
        (TunnelRequest { attempt, target: Target::Port(80) }.into(), Answer::OpenTunnel(())),
    ];
    for level in [OLDER, CALLS_LEVEL] {
        exchange(level, &ReadBlob::raw(piece, 2).into(), &[Reply::Done(Ok(Answer::ReadBlob(true)))]);
        for (call, answer) in &cases {
            exchange(level, call, &[Reply::Working, Reply::Done(Ok(answer.clone()))]);
            exchange(level, call, &[Reply::Done(Err(RequestError::new(ErrorCode::Conflict, "no")))]);
        }
    }
}

#[test]
fn only_the_first_transfer_to_an_older_node_is_announced() {
    let (mut codec, call) = (CallCodec::default(), ReadBlob::raw(blob().reference(), 0));
    let first = codec.write_call(call.into(), OLDER).unwrap();
    assert!(first[0].is_empty());
    assert_eq!(codec.write_call(call.into(), OLDER).unwrap(), first[1..]);
}
