//! The loads that wrk and h2load cannot make: full TLS handshakes, and visitors that read slowly.
use std::net::SocketAddr;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::future::try_join_all;
use phalanx_network::any_certificate;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

use crate::Result;
use crate::peers::LARGE;
use crate::site::HOST;

const RUN: Duration = Duration::from_secs(2);
const CONCURRENT_HANDSHAKES: usize = 16;
const CROWD: u32 = 1_000;
/// What each of them reads in a second.
const SLOW_BYTES: usize = 16 << 10;
const SECOND: Duration = Duration::from_secs(1);

/// Returns how many connections a second complete a handshake and one request.
pub fn handshakes(address: SocketAddr) -> Result<f64> {
    let began = Instant::now();
    let visit = async |visitor: usize| -> Result<u32> {
        let mut count = 0;
        while began.elapsed() < RUN {
            // A session is resumed only for the same name.
            let name = format!("{visitor}-{}.{HOST}", UNIX_EPOCH.elapsed()?.as_nanos());
            get_five_bytes(&mut connect(address, &name).await?).await?;
            count += 1;
        }
        Ok(count)
    };

    let counts = runtime()?.block_on(try_join_all((0..CONCURRENT_HANDSHAKES).map(visit)))?;
    Ok(f64::from(counts.iter().sum::<u32>()) / began.elapsed().as_secs_f64())
}

/// Returns the reciprocal of the 99th percentile of one visitor's response times, in seconds.
pub fn beside_a_crowd(address: SocketAddr) -> Result<f64> {
    let crowd = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    for number in 0..CROWD {
        let mut stream = crowd.block_on(connect(address, HOST))?;
        crowd.block_on(stream.write_all(request(LARGE).as_bytes()))?;
        crowd.spawn(async move {
            let mut buffer = vec![0; SLOW_BYTES];
            tokio::time::sleep(SECOND * number / CROWD).await;
            while stream.read_exact(&mut buffer).await.is_ok() {
                tokio::time::sleep(SECOND).await;
            }
        });
    }
    std::thread::sleep(SECOND);

    runtime()?.block_on(async {
        let mut stream = connect(address, HOST).await?;
        let mut times = Vec::new();
        let began = Instant::now();
        while began.elapsed() < RUN {
            let sent = Instant::now();
            get_five_bytes(&mut stream).await?;
            times.push(sent.elapsed());
        }

        times.sort_unstable();
        Ok(times[times.len() * 99 / 100].as_secs_f64().recip())
    })
}

fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

fn request(file: &str) -> String {
    format!("GET /{file} HTTP/1.1\r\nhost: {HOST}\r\n\r\n")
}

async fn connect(address: SocketAddr, name: &str) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(any_certificate::http1_connector()?.connect(any_certificate::name(name), stream).await?)
}

async fn get_five_bytes(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<()> {
    crate::memory::ask(stream, request("").as_bytes()).await
}
