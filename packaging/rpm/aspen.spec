# Run by packaging/build, which has built and staged everything below %%{staged}; the version comes
# from there too. The scriptlets are written out instead of made by systemd's macros: Debian's rpm
# has none of them, and a package should come out the same wherever it is built.
# packaging/build has also stripped and compressed what is to be: Debian's rpm does neither.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload %{aspen_payload}

Name:           aspen
Version:        %{aspen_version}
Release:        1
Summary:        Raft key-value node that migrates its legacy data by itself
License:        %{aspen_license}
Packager:       %{aspen_maintainer}
Requires:       systemd >= 252
Requires:       coreutils
Requires:       findutils
Requires:       sed
Requires:       util-linux
Requires(pre):  coreutils
Requires(pre):  findutils
Requires(pre):  grep
Requires(pre):  util-linux
Requires(post): systemd
Requires(post): util-linux
Recommends:     curl
Recommends:     logrotate
Recommends:     openssl
Suggests:       sqlite

%description
aspen-node is a key-value store for systemd: one node, or one of a cluster
that replicates by Raft, with an HTTP API. Its state machine lives in SQLite.

Data of a legacy node, whose state machine is in redb, is migrated when the
node starts: backed up, copied, verified row by row, and only then served.
aspen-migrate does the same by hand, in both directions.

The manual is in /usr/share/doc/aspen; begin with README.md.

%package debuginfo
Summary:        Debug information for aspen

%description debuginfo
What debuggers and profilers need to name functions and lines of the programs
in the package aspen.

%install
cp -a %{staged}/. %{buildroot}

# What lies in /etc belongs to the operator, and the configuration to the node too, which rewrites it
# after a migration. No package owns any of it: a %%config file is put back by an upgrade (or beside, as
# .rpmnew), and renamed when the package is erased: installed again, the node would be another one. An
# older package may have owned the configuration all the same; then rpm takes it away with that package's
# other files, after %%pre and before %%posttrans, which keep it. Should the transaction break off in
# between, the next one goes on.
%pre
(
%include %{aspen_preinst}
) || :
# Only the first package with the timer enables it. From then on, that is the operator's choice.
[ -e /usr/lib/systemd/system/aspen-backup.timer ] || touch /run/aspen-first-timer || :
if [ "$1" -ge 2 ] && [ -f /etc/aspen/config.toml ]; then
  # Read as the node's user, whose directory it is: a link there must not lead root astray. An older
  # package may have no such user, and a directory that only root writes to.
  as='setpriv --reuid=aspen --regid=aspen --clear-groups'
  [ -z "$(find /etc/aspen -maxdepth 0 -user root ! -perm /022)" ] || as=
  mkdir -p -m 700 /var/lib/rpm-state/aspen
  $as cat /etc/aspen/config.toml >/var/lib/rpm-state/aspen/config.toml ||
    rm -f /var/lib/rpm-state/aspen/config.toml
fi

%post
systemd-sysusers aspen.conf
systemd-tmpfiles --create aspen.conf
# A directory with another user or group is a legacy node's, and stays as it is until its upgrade.
find -H /etc/aspen -maxdepth 0 -type d \( -user root \( -group root -o -group aspen \) -o -nouser \) \
  -exec chown aspen:aspen {} + || :
# With the default configuration, a node that has replaced a legacy one would start empty.
if [ ! -e /etc/aspen/config.toml ] && [ ! -L /etc/aspen/config.toml ] &&
  [ ! -e /etc/systemd/system/aspen-node.service.d/10-aspenctl-upgrade.conf ] &&
  [ ! -e /var/lib/rpm-state/aspen/config.toml ] && [ "$(stat -L -c %%U /etc/aspen)" = aspen ]; then
  setpriv --reuid=aspen --regid=aspen --clear-groups \
    install -m 640 /usr/share/aspen/config.toml /etc/aspen/config.toml
fi
if [ -d /run/systemd/system ]; then
  journalctl --update-catalog || :
fi
if [ "$1" -eq 1 ]; then
  # For %%posttrans, which is not told.
  touch /run/aspen-first-installation || :
  echo "Aspen is installed, and no node was started. To replace a legacy node: aspenctl upgrade"
  echo "For a new node, look at /etc/aspen/config.toml, then: systemctl enable --now aspen-node"
fi

%preun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
  for file in /etc/systemd/system/*.service.d/zz-aspenctl-keep-unit.conf; do
    [ -e "$file" ] || continue
    echo "$(basename "$(dirname "$file")" .d) needs this package, and cannot start until you install it again. Its data is kept." >&2
    echo "To return to the legacy release, install the package and run: aspenctl rollback" >&2
  done
  systemctl --no-reload disable --now aspen-backup.timer || :
  systemctl stop aspen-renew.timer || :
  /usr/libexec/aspen/is-legacy aspen-node.service || systemctl --no-reload disable aspen-node.service || :
  for unit in $(systemctl list-units --all --plain --no-legend aspen-node.service 'aspen-node@*.service' | cut -d' ' -f1); do
    /usr/libexec/aspen/is-legacy "$unit" || systemctl stop "$unit" || :
  done
  for link in /etc/systemd/system/*.wants/aspen-node@?*.service; do
    [ ! -L "$link" ] || /usr/libexec/aspen/is-legacy "${link##*/}" || systemctl --no-reload disable "${link##*/}" || :
  done
fi

%postun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
  systemctl daemon-reload || :
fi

# Only now are the files of the package that was replaced gone, and the new ones whole.
%posttrans
# An older package may have owned the directory, too.
systemd-tmpfiles --create aspen.conf
as='setpriv --reuid=aspen --regid=aspen --clear-groups'
as_owner="setpriv $(stat -L -c '--reuid=%%u --regid=%%g' /etc/aspen) --clear-groups"
there() { [ -e /etc/aspen/config.toml ] || [ -L /etc/aspen/config.toml ]; }
kept=/var/lib/rpm-state/aspen/config.toml
if [ -e "$kept" ] && ! there; then
  $as_owner sh -c 'umask 027; cd /etc/aspen && cat >config.toml.rpm-kept &&
    mv -T config.toml.rpm-kept config.toml && rm -f config.toml.rpmsave' <"$kept"
fi
! there || rm -rf /var/lib/rpm-state/aspen
# A file that root has put there, and that keeps the node from starting. A legacy node may read it by its group.
$as test -r /etc/aspen/config.toml || ! $as test -x /etc/aspen ||
  find /etc/aspen/config.toml -maxdepth 0 -type f -links 1 -user root \
    \( -group root -exec chown -h aspen:aspen {} + -o -exec chown -h aspen {} + \) || :
# What an older package owned is gone by now too, or was renamed if it had been changed.
for file in default/aspen-node:aspen-node.default logrotate.d/aspen:logrotate; do
  to=/etc/${file%%:*}
  if [ -e "$to" ] || [ -L "$to" ]; then
    continue
  elif [ -f "$to.rpmsave" ]; then
    mv -T "$to.rpmsave" "$to"
  else
    install -D -m 644 "/usr/share/aspen/${file#*:}" "$to"
  fi
done
# A directory that root or nobody owns becomes the node's. It is closed to others only if it is empty.
find /var/lib/aspen /var/log/aspen -maxdepth 0 -type d \( -user root -group root -o -nouser \) \
  -exec chown aspen:aspen {} + -empty -exec chmod 750 {} + || :
# Files belong to nobody if they were restored by numeric id, and `aspen` has another id here.
find /etc/aspen /var/log/aspen -xdev -maxdepth 1 -type f -links 1 -nouser \
  -exec chown -h aspen:aspen {} + || :
/usr/libexec/aspen/check-host
if [ -e /run/aspen-first-installation ]; then
  rm -f /run/aspen-first-installation
  /usr/libexec/aspen/restart-nodes first
else
  /usr/libexec/aspen/restart-nodes
fi
if [ -e /run/aspen-first-timer ]; then
  rm -f /run/aspen-first-timer
  systemctl -q --no-reload preset aspen-backup.timer || :
  if [ -d /run/systemd/system ] && systemctl -q is-enabled aspen-backup.timer; then
    systemctl start aspen-backup.timer || :
  fi
fi

%files
/usr/bin/aspen-migrate
/usr/bin/aspen-node
/usr/bin/aspen-rolling-restart
/usr/bin/aspenctl
/usr/lib/systemd/catalog/aspen.catalog
/usr/lib/systemd/system/aspen-backup.service
/usr/lib/systemd/system/aspen-backup.timer
/usr/lib/systemd/system/aspen-backup@.service
/usr/lib/systemd/system/aspen-node.service
/usr/lib/systemd/system/aspen-node@.service
/usr/lib/systemd/system/aspen-renew.service
/usr/lib/systemd/system/aspen-renew.timer
/usr/lib/systemd/system-preset/50-aspen.preset
/usr/lib/sysusers.d/aspen.conf
/usr/lib/tmpfiles.d/aspen.conf
/usr/libexec/aspen
/usr/share/aspen
/usr/share/bash-completion/completions/aspen*
/usr/share/fish/vendor_completions.d/aspen*.fish
/usr/share/zsh/site-functions/_aspen*
%doc /usr/share/doc/aspen
%license /usr/share/licenses/aspen
/usr/share/man/man1/aspen-migrate.1.gz
/usr/share/man/man1/aspenctl.1.gz
/usr/share/man/man8/aspen-node.8.gz
/usr/share/man/man8/aspen-rolling-restart.8.gz

%files debuginfo
/usr/lib/debug/.build-id

%changelog
* %{aspen_date} %{aspen_maintainer} - %{version}-1
- What is new is in /usr/share/doc/aspen/CHANGELOG.md.
