//! Symlink attacks. An attacker who controls a node acts as the user `aspen`. That user can write
//! to directories in which root works: in the unit's `ExecStartPre=+` line, in logrotate and in the
//! packages' scripts. No link there may lead root to another user's file.

use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

/// Repeatedly replaces names in the node's directories with links to root's files. Prints how
/// often.
const PLANTER: &str = r#"
my @dirs = ('/var/lib/aspen', '/var/log/aspen', '/etc/aspen');
my @names = ((map { "of-root-$_" } 1 .. 50), 'config.toml', 'config.toml.dpkg-new', 'node.log',
    'node.log.1', 'node.log.1.gz', 'raft-log.redb', 'state-machine.db', 'aspen.lock');
my @targets = ('/etc/shadow', '/root/secret', '/root/directory', '/etc/default/aspen-node');
my ($planted, $over) = (0, 0);
$SIG{TERM} = sub { $over = 1 };
until ($over) {
    my $name = $dirs[rand @dirs] . '/' . $names[rand @names];
    my ($link, $target) = ("$name.link", $targets[rand @targets]);
    link($target, $link) or symlink($target, $link) or next;
    my $was_there = rename($name, "$name.kept");
    rename($link, $name);
    select(undef, undef, undef, rand 0.001);
    $was_there ? rename("$name.kept", $name) : unlink($name);
    $planted++;
}
print "$planted\n";
"#;

/// Root's work for the packages, run during the attack. Some commands fail, because a node refuses
/// links. None may change a link's target.
const ROUND: &str = "systemctl kill --signal=STOP planter
    chown --no-dereference root:root /var/lib/aspen/of-root-*
    systemctl kill --signal=CONT planter
    systemctl restart aspen-node
    logrotate --force /etc/logrotate.d/aspen
    sh /var/lib/dpkg/info/aspen.postinst configure 0.0.9
    systemctl reset-failed aspen-node; true";

#[test]
fn root_follows_no_link_that_the_nodes_user_plants() {
    let Some(host) = Host::running() else { return };
    host.write("/usr/local/share/planter.pl", PLANTER);
    host.ok(
        "umask 077; echo only-for-root >/root/secret; mkdir /root/directory
         echo secret >/root/directory/file; touch $(seq -f /var/lib/aspen/of-root-%g 50)",
    );
    let outside = "/etc/shadow /etc/passwd /etc/default /root/secret /root/directory";
    let modes = format!("stat -c '%n %a %U %G' {outside}");
    let before = (host.snapshot(outside), host.ok(&modes));
    host.ok(
        "systemd-run --quiet --unit=planter --uid=aspen -p StandardOutput=file:/run/planted \
         perl /usr/local/share/planter.pl",
    );
    for _ in 0..8 {
        host.printed(ROUND);
        assert_eq!((host.snapshot(outside), host.ok(&modes)), before);
    }
    host.ok("systemctl stop planter");
    let planted: u64 = host.ok("cat /run/planted").trim().parse().unwrap();
    println!("{planted} links");
    assert!(planted > 1000, "{planted}");
}

/// An upgrade by rpm saves a temporary copy of the configuration. Regression test: root saved it in
/// the node's directory, where a link could redirect the write.
#[test]
fn an_upgrade_by_rpm_follows_no_link_that_the_nodes_user_plants() {
    let Some(host) = Host::boot(Kind::Rpm) else {
        return;
    };
    host.rpm("-i /root/this");
    host.ok("umask 077; echo only-for-root >/root/secret");
    let as_aspen = "setpriv --reuid=aspen --regid=aspen --clear-groups";
    let before = host.snapshot("/root/secret");
    // First the possible names of the copy, then the configuration itself.
    for (plant, package) in [
        (
            "for name in .config.toml.rpm-kept config.toml.rpm-kept
             do mkdir $name; ln -s /root/secret $name/config.toml; done",
            "next",
        ),
        ("ln -sf /root/secret config.toml", "this"),
    ] {
        host.ok(&format!("cd /etc/aspen; {as_aspen} sh -euc '{plant}'"));
        host.rpm(&format!("-U --oldpackage /root/{package}"));
        assert_eq!(host.snapshot("/root/secret"), before);
        host.ok(&format!(
            "! {as_aspen} grep -rqs only-for-root /etc/aspen /var/lib/rpm-state"
        ));
    }
}
