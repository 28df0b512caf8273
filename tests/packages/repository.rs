//! Repositories of the packages (`packaging/repository`), as machines use them: by real apt and dnf.

use crate::packages::artifacts::{Kind, NEXT_VERSION, next, package};
use crate::packages::host::Host;
use common::has;
use common::rig::text;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/repository");
/// An IP address, because apt resolves even localhost by DNS, and the test machines have no DNS.
const SOURCES: &str = "Types: deb\nURIs: http://127.0.0.1/apt\nSuites: ./\n\
                       Signed-By: /etc/apt/keyrings/aspen.asc\n";
const REPO: &str = "[aspen]\nname=Aspen\nbaseurl=http://127.0.0.1/dnf\ngpgcheck=1\n\
                    repo_gpgcheck=1\ngpgkey=http://127.0.0.1/aspen.asc\n";

/// Somebody who publishes packages, and has a key of their own.
struct Publisher(TempDir);

impl Publisher {
    /// `None` if a required program is missing.
    fn new() -> Option<Self> {
        let programs = ["gpg", "apt-ftparchive", "createrepo_c", "rpmsign"];
        if !has(&programs) {
            return None;
        }
        let publisher = Self(tempfile::tempdir().unwrap());
        publisher.run(
            "gpg --batch --quiet --passphrase '' --quick-generate-key packages rsa2048 sign never",
        );
        Some(publisher)
    }

    fn run(&self, script: &str) -> Vec<u8> {
        let mut command = Command::new("bash");
        command.args(["-euc", script]).current_dir(self.0.path());
        command.env("GNUPGHOME", self.0.path());
        command.env("CARGO_TARGET_DIR", self.0.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        output.stdout
    }

    /// An archive of the repository of these packages.
    fn publish(&self, kind: Kind, packages: &[&Path]) -> Vec<u8> {
        let extension = format!("{kind:?}").to_lowercase();
        for (number, package) in packages.iter().enumerate() {
            let name = format!("{number}.{extension}");
            std::fs::copy(package, self.0.path().join(name)).unwrap();
        }
        self.run(&format!(
            "'{SCRIPT}' --key packages ./*.{extension} >&2
             tar -C repository -c ."
        ))
    }
}

/// Serves a repository from the machine's web server, and starts that server if needed.
fn serve(host: &Host, repository: &[u8]) {
    host.write("/root/repository.tar", repository);
    host.ok("rm -rf /srv/*; tar -C /srv -xf /root/repository.tar
         systemctl -q is-active web ||
           systemd-run -q --unit=web python3 -m http.server --directory /srv 80
         curl -sf --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1/aspen.asc >/dev/null");
}

#[test]
fn the_same_packages_make_the_same_repositories_byte_for_byte_at_any_time() {
    let (Some(deb), Some(rpm), Some(publisher)) =
        (package(Kind::Deb), package(Kind::Rpm), Publisher::new())
    else {
        return;
    };
    let (deb, rpm) = (deb.display(), rpm.display());
    let make = format!("SOURCE_DATE_EPOCH=1767225600 '{SCRIPT}' --key packages '{deb}' '{rpm}'");
    publisher.run(&format!(
        "{make}; mv repository first; sleep 1; {make}; diff -r first repository >&2"
    ));
}

/// The first run begins in the second that is its date, and gpg gets the package in a later one.
#[test]
fn a_repository_with_the_present_date_is_reproducible_too() {
    let (Some(rpm), Some(publisher)) = (package(Kind::Rpm), Publisher::new()) else {
        return;
    };
    let make = format!("'{SCRIPT}' --key packages '{}'", rpm.display());
    publisher.run(&format!(
        r#"printf '%s\n' '#!/bin/sh' 'PATH=${{PATH#*:}}' \
             'case $* in *-sbo*) (sleep 1; cat) | gpg "$@" ;; *) gpg "$@" ;; esac' >gpg
           chmod +x gpg
           export SOURCE_DATE_EPOCH=$((EPOCHSECONDS + 1))
           while ((EPOCHSECONDS < SOURCE_DATE_EPOCH)); do sleep 0.01; done
           PATH=$PWD:$PATH {make}; mv repository first; {make}; diff -r first repository >&2"#
    ));
}

#[test]
fn apt_installs_and_upgrades_from_a_signed_repository_and_refuses_what_was_changed_in_it() {
    let (Some(this), Some(next), Some(publisher)) =
        (package(Kind::Deb), next(Kind::Deb), Publisher::new())
    else {
        return;
    };
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    serve(&host, &publisher.publish(Kind::Deb, &[&this]));
    host.write("/etc/apt/sources.list.d/aspen.sources", SOURCES);
    host.ok(
        "rm -f /etc/apt/sources.list; install -D -m 644 /srv/aspen.asc /etc/apt/keyrings/aspen.asc",
    );

    host.ok("cp -a /srv/apt /root/apt; sed -i 's/^Label: .*/Label: Other/' /srv/apt/InRelease");
    let printed = host.printed("apt-get update || echo refused");
    // By gpgv, or by sqv on Debian 13.
    let is_found = printed.contains("BADSIG") || printed.contains("Message has been manipulated");
    assert!(is_found, "{printed}");
    assert!(printed.ends_with("refused\n"), "{printed}");
    host.ok("cp /root/apt/InRelease /srv/apt; apt-get update; echo >>/srv/apt/0.deb");
    let printed = host.printed("apt-get install -y aspen || echo refused");
    assert!(printed.contains("unexpected size"), "{printed}");
    assert!(printed.ends_with("refused\n"), "{printed}");

    host.ok("cp /root/apt/0.deb /srv/apt; apt-get install -y aspen");
    host.ok("systemctl enable -q --now aspen-node");
    serve(&host, &publisher.publish(Kind::Deb, &[&this, &next]));
    let printed = host.ok("apt-get update; apt-get upgrade -y 2>&1");
    assert!(
        printed.contains("Restarting aspen-node.service."),
        "{printed}"
    );
    let version = host.ok("dpkg-query -W -f '${Version}' aspen");
    assert_eq!(version, format!("1:{NEXT_VERSION}-1"));
}

/// Installs a dummy RPM that provides the dependencies, because rpm does not know Debian's
/// packages.
const SYSTEM: &str = r"
    { printf 'Name: system\nVersion: 1\nRelease: 1\nSummary: t\nLicense: t\nBuildArch: noarch\n'
      rpm -qp --requires /root/this /root/next | grep -v '^rpmlib' | sort -u | sed 's/^/Provides: /; s/>=/=/'
      printf '%%description\nt\n%%files\n'; } >/root/system.spec
    rpmbuild --quiet -bb --define '_topdir /root/work' --define '_rpmdir /root' /root/system.spec
    rpm -i --nodeps /root/noarch/system-1-1.noarch.rpm";

#[test]
fn dnf_installs_and_upgrades_from_a_signed_repository_and_refuses_what_was_changed_in_it() {
    let (Some(this), Some(next), Some(publisher)) =
        (package(Kind::Rpm), next(Kind::Rpm), Publisher::new())
    else {
        return;
    };
    let Some(host) = Host::boot(Kind::Rpm) else {
        return;
    };
    host.ok(SYSTEM);
    serve(&host, &publisher.publish(Kind::Rpm, &[&this]));
    host.write("/etc/yum.repos.d/aspen.repo", REPO);

    host.ok("cp -a /srv/dnf /root/dnf; echo >>/srv/dnf/repodata/repomd.xml");
    let printed = host.printed("dnf -y install aspen || echo refused");
    assert!(printed.contains("Bad GPG signature"), "{printed}");
    assert!(printed.ends_with("refused\n"), "{printed}");
    host.ok("cp /root/dnf/repodata/repomd.xml /srv/dnf/repodata; echo >>/srv/dnf/0.rpm");
    let printed = host.printed("dnf -y install aspen || echo refused");
    assert!(printed.contains("Inconsistent server data"), "{printed}");
    assert!(printed.ends_with("refused\n"), "{printed}");

    host.ok("cp /root/dnf/0.rpm /srv/dnf; dnf -y install aspen");
    host.ok("systemctl enable -q --now aspen-node");
    serve(&host, &publisher.publish(Kind::Rpm, &[&this, &next]));
    let printed = host.ok("dnf -y --refresh upgrade 2>&1");
    assert!(
        printed.contains("Restarting aspen-node.service."),
        "{printed}"
    );
    let version = host.ok("rpm -q --qf '%{VERSION}' aspen");
    assert_eq!(version, NEXT_VERSION);
}
