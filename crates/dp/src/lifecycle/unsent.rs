//! Data that Envoy has written, but that the kernel has yet to deliver. It is lost when a pod's network is removed.

use std::fs::File;
use std::io::{BufRead as _, BufReader};

const SOCKET_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// Returns whether a TCP socket of this network namespace has data that its peer has not acknowledged.
pub(super) fn has_unsent_data() -> bool {
    for path in SOCKET_TABLES {
        // A host without IPv6 lacks that table.
        let Ok(table) = File::open(path) else { continue };
        for line in BufReader::new(table).lines().map_while(Result::ok) {
            // A SYN or a FIN counts as one byte.
            if send_queue_bytes(&line).is_some_and(|bytes| bytes > 1) {
                return true;
            }
        }
    }
    false
}

/// Parses the column `tx_queue:rx_queue`, which proc_net_tcp in the kernel's documentation describes.
fn send_queue_bytes(line: &str) -> Option<u32> {
    const QUEUES_COLUMN: usize = 4;

    let queues = line.split_whitespace().nth(QUEUES_COLUMN)?;
    let (send_queue, _receive_queue) = queues.split_once(':')?;
    u32::from_str_radix(send_queue, 16).ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn parses_the_send_queue() {
        assert_eq!(
            send_queue_bytes("  sl  local_address rem_address   st tx_queue rx_queue"),
            None
        );
        let socket = "   1: 0100007F:1F90 0100007F:C350 01 00000100:00000007 00:00000000";
        assert_eq!(send_queue_bytes(socket), Some(256));
    }

    #[test]
    fn finds_the_data_of_a_closed_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        sender.set_nonblocking(true).unwrap();
        while sender.write(&[0; 64 << 10]).is_ok() {}
        drop(sender);

        // The table is not a snapshot: one reading can miss a socket while others are closed.
        assert!((0..10).any(|_| has_unsent_data()));
    }
}
