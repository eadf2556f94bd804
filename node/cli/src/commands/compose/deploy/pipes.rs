//! Moves the bytes of an archive from one pipe to another inside the kernel. It never takes more than it was asked for,
//! because messages follow in the same pipe.

use std::{
    io::{self, BufRead, ErrorKind, Write},
    os::fd::AsFd,
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};

/// The most that Linux allows without privileges. With the default of 64 KiB, the processes of a copy take turns too
/// often.
const PIPE_BYTES: usize = 1 << 20;

/// Enlarges a pipe if possible.
pub(super) fn enlarge(pipe: impl AsFd) {
    let _ = fcntl_setpipe_size(pipe, PIPE_BYTES);
}

/// Passes `left` bytes from `input`, which must buffer `source`, to `output`. After an error, `left` is the number of
/// bytes that are still unread.
///
/// `awaits_input` is told when a wait for the input begins and ends. A wait for room in the output is not reported.
pub(super) fn forward(
    (input, source): (&mut dyn BufRead, impl AsFd),
    output: &mut (impl Write + AsFd),
    left: &mut usize,
    awaits_input: impl Fn(bool),
) -> io::Result<()> {
    while *left > 0 {
        awaits_input(true);
        let buffered = input.fill_buf();
        awaits_input(false);
        let buffered = buffered?;
        let (head, _) = buffered.split_at(buffered.len().min(*left));
        let len = head.len();
        if len == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        output.write_all(head)?;
        input.consume(len);
        *left -= len;
        // If bytes are left, the buffer is empty now. Whatever stops `splice`, the code above handles or reports it.
        while *left > 0 && await_room(&*output) {
            awaits_input(true);
            let moved = splice(&source, None, &*output, None, *left, SpliceFlags::empty());
            awaits_input(false);
            let Ok(len @ 1..) = moved else { break };
            *left -= len;
        }
    }
    Ok(())
}

fn await_room(output: impl AsFd) -> bool {
    poll(&mut [PollFd::new(output.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE).is_ok()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufReader, Read, Seek},
        os::{fd::OwnedFd, unix::net::UnixStream},
        thread,
    };

    use super::*;

    /// More than the pipes and the buffer hold.
    const LEN: usize = 300_000;

    /// Forwards `wanted` bytes of an input with a chunk and a message. Returns the result and the unread input.
    fn pass(output: &mut (impl Write + AsFd), wanted: usize) -> (io::Result<()>, Vec<u8>) {
        let (source, mut writer) = io::pipe().unwrap();
        thread::spawn(move || writer.write_all(&[chunk(), b"message".to_vec()].concat()));
        let (mut input, mut left, mut rest) = (BufReader::new(&source), wanted, Vec::new());
        let result = forward((&mut input, &source), output, &mut left, drop);
        io::copy(&mut input.by_ref().take(left as u64), &mut io::sink()).unwrap();
        input.read_to_end(&mut rest).unwrap();
        (result, rest)
    }

    fn chunk() -> Vec<u8> {
        (0..251).cycle().take(LEN).collect()
    }

    #[test]
    fn a_chunk_passes_through_pipes_and_sockets_without_the_message_behind_it() {
        let (pipe, socket) = (io::pipe().unwrap(), UnixStream::pair().unwrap());
        let pairs: [(OwnedFd, OwnedFd); 2] =
            [(pipe.0.into(), pipe.1.into()), (socket.0.into(), socket.1.into())];
        for (reader, output) in pairs {
            let received = thread::spawn(move || {
                let mut bytes = Vec::new();
                std::fs::File::from(reader).read_to_end(&mut bytes).map(|_| bytes)
            });
            let (result, rest) = pass(&mut std::fs::File::from(output), LEN);
            assert!(result.is_ok() && rest == b"message");
            assert!(received.join().unwrap().unwrap() == chunk());
        }
    }

    #[test]
    fn an_output_without_splice_gets_the_same_bytes() {
        let mut file = tempfile::tempfile().unwrap();
        rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::APPEND).unwrap();
        assert_eq!(pass(&mut file, LEN).1, b"message");
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
        assert!(bytes == chunk());
    }

    #[test]
    fn a_truncated_input_fails_and_a_closed_output_leaves_the_next_message_intact() {
        let (result, _) = pass(&mut tempfile::tempfile().unwrap(), 2 * LEN);
        assert_eq!(result.unwrap_err().kind(), ErrorKind::UnexpectedEof);
        let (mut reader, mut output) = io::pipe().unwrap();
        thread::spawn(move || reader.read_exact(&mut vec![0; 20_000]));
        let (result, rest) = pass(&mut output, LEN);
        assert_eq!((result.unwrap_err().kind(), &*rest), (ErrorKind::BrokenPipe, &b"message"[..]));
    }
}
