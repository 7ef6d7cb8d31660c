//! Protobuf code generation without `protoc`, for Higuma's messages and a subset of etcd's.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=../../store/proto");
    let mut files =
        protox::compile(["raft.proto", "etcd.proto", "kds.proto"], ["../../store/proto", "proto"])?;
    // Skip messages that appear only in snapshot and history files.
    let is_storage_only = |name: &str| {
        name.starts_with("Snapshot")
            || ["HistoryRecord", "HistoryIndex", "HistoryMark"].contains(&name)
    };
    for file in files.file.iter_mut().filter(|file| file.name() != "raft.proto") {
        file.message_type.retain(|message| !is_storage_only(message.name()));
        // Comments are indexed by message position, which the filter changed.
        file.source_code_info = None;
    }
    tonic_prost_build::configure().build_server(false).bytes(".").compile_fds(files)?;
    Ok(())
}
