//! The fuzz target for `serve`, the server side of a remote engine.
//!
//! For any input, the server must answer or fail without an internal error, and must create nothing beside its state
//! directory.

use tokio::io::AsyncWriteExt;

use super::stream::{ServerMessage, StreamPart};
use super::{link, serve};
use crate::base::codec::parse;
use crate::base::error::ErrorKind;
use crate::engine::calls::EngineCall;
use crate::store::paths::Paths;

/// Runs a server in a temporary directory, and feeds it one input.
///
/// The first byte selects how the rest is sent: as the content of a `call`, `holder` or `blob` stream, or as the raw
/// bytes of the whole connection.
pub(crate) fn dispatcher(data: &[u8]) {
    let Some((selector, data)) = data.split_first() else { return };
    let root = tempfile::tempdir().expect("a directory");
    let paths = Paths::at(&root.path().join("state")).expect("a path");
    let (mut ours, theirs) = tokio::io::duplex(1 << 20);
    let served = serve::serve(theirs, paths, is_safe_to_run);

    let caller = async {
        let Some(kind) = ["call", "holder", "blob"].get(usize::from(selector % 4)) else {
            // The fourth choice bypasses the HTTP/2 client.
            drop(ours.write_all(data).await);
            drop(ours.shutdown().await);
            drop(tokio::io::copy(&mut ours, &mut tokio::io::sink()).await);
            return;
        };

        let (connected, requests) = tokio::sync::oneshot::channel();
        let send_request = async {
            let requests: h2::client::SendRequest<_> = requests.await.expect("a connection");
            let mut stream = link::open(requests.clone(), kind).await.expect("a stream");
            stream.writer.0.send_data(data.to_vec().into(), true).expect("room");
            while let Ok(Some(part)) = stream.reader.next().await {
                match part {
                    StreamPart::Message(text) => {
                        if let ServerMessage::Failed(error) = parse(&text).expect("a message") {
                            assert_ne!(error.kind(), ErrorKind::Internal, "{error:?}");
                            return;
                        }
                    }
                    // A call has one answer. A blob stream may first ask for an offset, and ends with `null`.
                    StreamPart::Data(_) if *kind == "call" => return,
                    StreamPart::Data(answer) if *answer == *b"null" => return,
                    StreamPart::Data(_) => {}
                }
            }
            panic!("neither an answer nor an error");
        };
        tokio::select! {
            Err(e) = link::drive(ours, |requests| drop(connected.send(requests))) => panic!("{e:?}"),
            () = send_request => {}
        }
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    drop(runtime.expect("a runtime").block_on(async { tokio::join!(served, caller) }));
    assert!(
        root.path().read_dir().expect("a list").flatten().all(|entry| entry.file_name() == "state")
    );
}

/// Every request is parsed, but only these operations are run. The others reach beyond the state directory, or wait.
fn is_safe_to_run(call: &EngineCall) -> bool {
    const RUN: &str = "greet unusable list find record resolve members cluster_of destroy keep_disk detach_disk grow_disk log \
    log_length console_tail boot_report timeline save snapshot snapshots snapshot_used snapshot_bytes remove_snapshot images \
    remove_image check_image_name take_layer finish_image setup_note write_setup_note leave_breakpoint";
    serde_json::to_value(call).is_ok_and(|call| RUN.split(' ').any(|name| call.get(name).is_some()))
}
