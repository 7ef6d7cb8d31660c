//! Generates messages without a protoc: Higuma's from its own files, and the few that are used here of
//! etcd's and Envoy's.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=../../store/proto");
    let mut files = protox::compile(
        ["raft.proto", "etcd.proto", "ads.proto", "config.proto", "kds.proto"],
        ["../../store/proto", "proto"],
    )?;
    // What stands in snapshot files, and in the history's own, is nobody's to send.
    let is_kept = |name: &str| {
        name.starts_with("Snapshot")
            || ["HistoryStored", "HistoryIndex", "HistoryMark"].contains(&name)
    };
    for file in files.file.iter_mut().filter(|file| file.name() != "raft.proto") {
        file.message_type.retain(|message| !is_kept(message.name()));
        // Comments are found by a message's place, which changed.
        file.source_code_info = None;
    }
    tonic_prost_build::configure().build_server(false).bytes(".").compile_fds(files)?;
    Ok(())
}
