//! Creates TUN devices, through which a process receives and sends the IP packets of a network namespace.

#![expect(
    unsafe_code,
    reason = "no safe wrapper exists for the ioctl that creates a TUN device"
)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use nix::errno::Errno;
use nix::libc;

/// The name of the device that [`create`] adds to a network namespace.
pub const DEVICE: &str = "tun0";

/// Creates the TUN device [`DEVICE`] in the network namespace of this thread, and returns its non-blocking file.
/// Each read returns one IP packet, and each write delivers one. Closing the file removes the device and its routes.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN`, if the kernel has no TUN support, or if the device exists.
pub fn create() -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let file = options.open("/dev/net/tun")?;
    // A `struct ifreq` has the device's name, followed by a union that begins with 16 bits of flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).expect("the flags have 16 bits");
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, and `request` has that size.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    Errno::result(result)?;
    Ok(file)
}
