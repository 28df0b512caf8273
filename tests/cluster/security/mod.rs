//! Who may talk to a member, and how secrets and certificates are replaced.

mod fake_peer;
mod man_in_the_middle;
mod renewed_certificates;
mod secret_rotation;
mod untrusted_peers;
