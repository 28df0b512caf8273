# Run by packaging/build, which has built and staged everything below %%{staged}; the version comes
# from there too. The scriptlets are written out instead of made by systemd's macros: Debian's rpm
# has none of them, and a package should come out the same wherever it is built.
# rpm refuses this package if a legacy package of another name has one of its files that is not in
# shared_files, such as a man page; `rpm -i --replacefiles` installs it then. After an installation
# with `rpm --noscripts`, the shared files are missing.
# packaging/build has also stripped and compressed what is to be: Debian's rpm does neither.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload %{aspen_payload}
%global originals /usr/libexec/aspen
%global shared_files /usr/bin/aspen-node /usr/bin/aspen-migrate /usr/lib/systemd/system/aspen-node.service /usr/lib/systemd/system/aspen-node@.service /usr/lib/sysusers.d/aspen.conf /usr/lib/tmpfiles.d/aspen.conf
%global functions manager=rpm; . /usr/share/aspen/legacy-package.sh

Name:           aspen
Version:        %{aspen_version}
Release:        1
Summary:        Raft key-value node that migrates its legacy data by itself
License:        %{aspen_license}
Packager:       %{aspen_maintainer}
Requires:       systemd >= 252
Requires:       coreutils
Requires:       findutils
Requires:       grep
Requires:       sed
Requires:       util-linux
Requires(pre):  coreutils
Requires(post): findutils
Requires(post): grep
Requires(post): sed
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

# rpm has no diversions, and refuses a package that has a file of another one. It makes an exception for
# a %%ghost. So the files that a legacy package may have too are ghosts, and copied from %%{originals}.
%install
cp -a %{staged}/. %{buildroot}
cd %{buildroot}
for file in %{shared_files}; do
  cp -a --parents ".$file" .%{originals}
  : >".$file"
done

# No package owns a file in /etc: a %%config file is put back by an upgrade (or beside, as .rpmnew), and
# renamed when the package is erased: installed again, the node would be another one.
#
# The markers tell later scriptlets what was there before. Should the transaction break off, the next one goes on.
%pre
[ -e /usr/libexec/aspen/restart-nodes ] || touch /run/aspen-first-package
[ "$1" -ge 2 ] || touch /run/aspen-first-installation
touch /run/aspen-installing || :

%post
%{functions}
first=$([ ! -e /run/aspen-first-package ] || echo first)
# A legacy package of our own name loses its files after this scriptlet.
[ "$1" -eq 1 ] || [ -z "$first" ] || save aspen
if ! keep_legacy_files $first; then
  undo
  echo "The legacy files could not be kept, so they are not replaced. Fix the cause, and reinstall the package." >&2
  exit 1
fi
put_shared_files %{originals} %{shared_files} || exit
systemd-sysusers aspen.conf
! has_systemd || journalctl --update-catalog
if [ "$1" -ge 2 ]; then prepare_units; else prepare_units first; fi
# The scriptlets of an older package of this name are still to run, when its files are gone. They must restart no node.
if has_systemd && [ -e "$state/owned" ]; then
  for unit in aspen-node.service $(sed -n 's|.*/\([^/]*\.service\)$|\1|p' "$state/owned"); do
    mkdir -p "/run/systemd/system/$unit.d"
    printf '[Unit]\nRefuseManualStart=yes\n' >"/run/systemd/system/$unit.d/aspen-installing.conf"
  done
  systemctl daemon-reload
fi
exit 0

# Only now are the files of the package that was replaced gone.
%posttrans
%{functions}
rm -f /run/systemd/system/*.d/aspen-installing.conf /run/aspen-installing
[ -e "$state/packages" ] || restore
rmdir "$state" 2>/dev/null
is_ours /usr/bin/aspen-node || exit 1
systemd-tmpfiles --create aspen.conf
first=$([ ! -e /run/aspen-first-package ] || echo first)
first_installation=$([ ! -e /run/aspen-first-installation ] || echo first)
/usr/libexec/aspen/set-up $first
/usr/libexec/aspen/check-host
/usr/libexec/aspen/restart-nodes $first_installation
rm -f /run/aspen-first-package /run/aspen-first-installation
# Only the first package with the timer enables it. From then on, that is the operator's choice.
if [ "$first" ]; then
  systemctl -q --no-reload preset aspen-backup.timer
  ! has_systemd || ! systemctl -q is-enabled aspen-backup.timer || systemctl start aspen-backup.timer
fi
exit 0

%preun
%{functions}
# An earlier release has no trigger that would do this.
after_transaction
if [ "$1" -eq 0 ] && has_systemd; then
  /usr/libexec/aspen/stop-nodes
  systemctl --no-reload disable aspen-backup.timer || :
  for link in /etc/systemd/system/*.wants/aspen-node.service /etc/systemd/system/*.wants/aspen-node@?*.service; do
    [ ! -L "$link" ] || /usr/libexec/aspen/is-legacy "${link##*/}" || systemctl --no-reload disable "${link##*/}" || :
  done
fi

%postun
[ "$1" -eq 0 ] || exit 0
manager=rpm
%include %{staged}/usr/share/aspen/legacy-package.sh
# rpm leaves a file that another package has too.
for file in %{shared_files}; do ! is_ours "$file" || rm "$file"; done
give_back %{shared_files}
! has_systemd || systemctl daemon-reload || :

# A legacy package of another name has overwritten our files. The priority runs this before its %%post.
%filetriggerin -P 2000000 -- %{shared_files} /lib/systemd/system/aspen-node
%{functions}
# Not for this package itself, or for another version that replaces it.
[ -e /run/aspen-installing ] || [ "$(rpm -q aspen | wc -l)" -gt 1 ] || put_shared_files %{originals} %{shared_files}

# These run for any package: rpm 4.18 matches the first trigger only by directory, and the second only by one path.
%transfiletriggerun -- /
%{functions}
before_transaction $(legacy_packages) || :

%transfiletriggerpostun -- /
%{functions}
after_transaction || :

%files
%ghost /usr/bin/aspen-migrate
%ghost /usr/bin/aspen-node
/usr/bin/aspenctl
/usr/lib/systemd/catalog/aspen.catalog
/usr/lib/systemd/system/aspen-backup.service
/usr/lib/systemd/system/aspen-backup.timer
/usr/lib/systemd/system/aspen-backup@.service
%ghost /usr/lib/systemd/system/aspen-node.service
%ghost /usr/lib/systemd/system/aspen-node@.service
/usr/lib/systemd/system/aspen-renew.service
/usr/lib/systemd/system/aspen-renew.timer
/usr/lib/systemd/system-preset/50-aspen.preset
%ghost /usr/lib/sysusers.d/aspen.conf
%ghost /usr/lib/tmpfiles.d/aspen.conf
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

%files debuginfo
/usr/lib/debug/.build-id

%changelog
* %{aspen_date} %{aspen_maintainer} - %{version}-1
- What is new is in /usr/share/doc/aspen/CHANGELOG.md.
