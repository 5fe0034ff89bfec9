//! An upgrade on the image's own kernel, started by root on the machine, from a web server.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom, Write as _};
use std::net::TcpStream;

use anyhow::Result;

use crate::scenario::{READY_TIMEOUT, TestEnvironment};
use crate::scenarios::upgrade::test_releases::{build_release, describe_build};
use crate::scenarios::workload;

pub(super) fn check_download(env: &mut TestEnvironment) -> Result<()> {
    let release = build_release(env, &describe_build(2), None)?;
    let (listener, address) = env.backend.listen_for_machines(&env.network)?;
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| _ = send_range(client, &release)));
    let mut spec = env.build_init_spec(&env.create_disk()?);
    spec.volumes.push(env.create_image_volume()?);
    let machine = env.start_machine(spec)?;
    let founder = env.await_ready(machine)?;
    let url = format!("http://{address}/new.release");
    workload::run_kubeboot(&founder.kubectl, None, &["upgrade", &url, "--hold=5", "--timeout=1200"])?;
    founder.machine.report().wait_for_text("-2 committed: ", READY_TIMEOUT)
}

fn send_range(mut client: TcpStream, path: &str) -> io::Result<u64> {
    let head: Vec<_> =
        BufReader::new(&client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let offset = head.iter().find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
    let mut file = File::open(path)?;
    let length = file.metadata()?.len() - file.seek(SeekFrom::Start(offset.unwrap_or_default()))?;
    write!(client, "HTTP/1.1 206 Partial Content\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n")?;
    io::copy(&mut file, &mut client)
}
