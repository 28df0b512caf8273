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
# A legacy package of our name may have any version, such as a date. The epoch sorts ours above it.
Epoch:          1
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
%pretrans -p <lua>
local marker = io.open("/run/aspen-installing", "w")
if marker then marker:close() end

%pre
mkdir -p /var/lib/misc/aspen-package
[ -e /usr/libexec/aspen/restart-nodes ] || touch /var/lib/misc/aspen-package/first
exit 0

%post
%{functions}
mkdir -p "$state" "$units"
: >"$state/undo"
# A legacy package of our own name loses its files after this scriptlet.
[ "$1" -eq 1 ] || ! is_first || save aspen
if ! keep_legacy_files $(! is_first || echo first); then
  undo
  echo "The legacy files could not be kept, so they are not replaced. Fix the cause, and reinstall the package." >&2
  exit 1
fi
put_shared_files %{originals} %{shared_files} || exit
systemd-sysusers aspen.conf
! has_systemd || journalctl --update-catalog
exit 0

# The scriptlets of such a package run between these two, and must neither stop nor restart its node. With this
# variable, systemctl skips such commands, and reports success.
%triggerun -p <lua> -- aspen < 1:0
if posix.access("/var/lib/misc/aspen-package/first") then posix.setenv("SYSTEMD_OFFLINE", "1") end

%triggerpostun -p <lua> -- aspen < 1:0
if posix.access("/var/lib/misc/aspen-package/first") then posix.unsetenv("SYSTEMD_OFFLINE") end

%posttrans
# Only now are the files of the package that was replaced gone.
%{functions}
unset SYSTEMD_OFFLINE
rm -f /run/aspen-installing
[ -e "$state/packages" ] || restore
is_ours /usr/bin/aspen-node || exit 1
systemd-tmpfiles --create aspen.conf
finish_installation
[ -z "$first" ] || ! has_systemd || ! systemctl -q is-enabled aspen-backup.timer || systemctl start aspen-backup.timer
exit 0

%preun
%{functions}
# An earlier release has no trigger that would do this.
after_transaction
# Only this scriptlet can keep a package from being replaced, and it runs once the other one is installed.
if rm /run/aspen-not-replaced 2>/dev/null; then
  echo "This package stays. To have rpm forget the legacy one, run:" >&2
  rpm -q aspen | grep -vFx aspen-%{version}-%{release}.%{_arch} | sed 's/^/    rpm -e --justdb --noscripts --notriggers /' >&2
  exit 1
fi
if has_systemd && { [ "$1" -eq 0 ] || is_foreign /usr/bin/aspen-node; }; then
  aspenctl service-helper stop-nodes
  systemctl --no-reload disable aspen-backup.timer || :
fi
[ "$1" -eq 0 ] || exit 0
for link in "$units"/*.wants/aspen-node.service "$units"/*.wants/aspen-node@?*.service; do
  unit=${link##*/}
  # A unit with a file in /etc is a legacy one, or the operator's.
  [ ! -L "$link" ] || [ -f "$units/$unit" ] || [ -f "$units/$(echo "$unit" | sed 's/@.*/@.service/')" ] ||
    systemctl --no-reload disable "$unit" || :
done

%postun
[ "$1" -eq 0 ] || exit 0
manager=rpm
%include %{staged}/usr/share/aspen/legacy-package.sh
# rpm leaves a file that another package has too.
for file in %{shared_files}; do ! is_ours "$file" || rm "$file"; done
give_back %{shared_files}
! has_systemd || systemctl daemon-reload || :

# A legacy package has overwritten our files. The priority runs this before its %%post.
%filetriggerin -P 2000000 -- %{shared_files} /lib/systemd/system/aspen-node
%{functions}
[ ! -e /run/aspen-installing ] || exit 0
# A package of our own name replaces this one, unless it is the legacy one, and that would lose writes.
if [ "$(rpm -q aspen | wc -l)" -gt 1 ]; then
  is_foreign /usr/bin/aspen-node && has_systemd && ! aspenctl service-helper check-replacement || exit 0
  touch /run/aspen-not-replaced
fi
put_shared_files %{originals} %{shared_files}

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
* %{aspen_date} %{aspen_maintainer} - 1:%{version}-1
- What is new is in /usr/share/doc/aspen/CHANGELOG.md.
