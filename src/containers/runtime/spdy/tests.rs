use proptest::prelude::*;

use super::*;

fn headers(pairs: &[(&str, &str)]) -> Headers {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn dictionary_matches_the_spdy_standard() {
    // The dictionary's Adler-32 (RFC 1950) follows the two-byte zlib header in the first header block.
    let (mut a, mut b) = (1_u32, 0_u32);
    for byte in dictionary() {
        a = (a + u32::from(byte)) % 65_521;
        b = (b + a) % 65_521;
    }
    assert_eq!(b << 16 | a, 0xe3c6_a7c2);
}

#[test]
fn frames_round_trip_across_any_chunk_boundaries() {
    let frames = [
        Frame::SynStream { stream: 1, fin: false, headers: headers(&[("streamtype", "error"), ("port", "80")]) },
        Frame::SynStream { stream: 3, fin: true, headers: headers(&[("streamtype", "data"), ("port", "80")]) },
        Frame::SynReply { stream: 1, fin: false, headers: Headers::new() },
        Frame::Data { stream: 3, fin: false, bytes: Bytes::from_static(b"hello") },
        Frame::Data { stream: 3, fin: true, bytes: Bytes::new() },
        Frame::Headers { stream: 3, fin: false, headers: headers(&[("a", &"long".repeat(5_000))]) },
        Frame::Ping(7),
        Frame::Reset { stream: 3, status: CANCEL },
        Frame::GoAway,
    ];
    let (mut encoder, mut bytes) = (Encoder::default(), BytesMut::new());
    frames.iter().for_each(|frame| encoder.encode(frame, &mut bytes));
    for size in [1, 7, bytes.len()] {
        let (mut decoder, mut found) = (Decoder::default(), Vec::new());
        for piece in bytes.chunks(size) {
            decoder.push(piece);
            while let Some(frame) = decoder.next_frame().unwrap() {
                found.push(frame);
            }
        }
        assert_eq!(found, frames);
    }
}

#[test]
fn oversized_input_is_rejected() {
    let mut decoder = Decoder::default();
    decoder.push(&[0, 0, 0, 1, 0, 255, 255, 255]);
    assert_eq!(decoder.next_frame(), Err(SpdyError::FrameTooLong(0x00ff_ffff)));

    let mut bytes = BytesMut::new();
    let bomb = headers(&[("a", &"0".repeat(HEADERS_BYTES_MAX * 4))]);
    Encoder::default().encode(&Frame::SynStream { stream: 1, fin: false, headers: bomb }, &mut bytes);
    let mut decoder = Decoder::default();
    decoder.push(&bytes);
    assert_eq!(decoder.next_frame(), Err(SpdyError::HeadersTooLong));

    let mut decoder = Decoder::default();
    decoder.push(&[0x80, 2, 0, 1, 0, 0, 0, 0]);
    assert_eq!(decoder.next_frame(), Err(SpdyError::Version(2)));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0_u8..10) {
        let mut decoder = Decoder::default();
        decoder.push(&[0x80, 3, 0, kind, 0, 0, 0, bytes.len() as u8]);
        decoder.push(&bytes);
        while let Ok(Some(_)) = decoder.next_frame() {}
    }
}
