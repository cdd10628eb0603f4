# Debian with systemd as PID 1, for test-deb.sh.
ARG DEBIAN_IMAGE
FROM ${DEBIAN_IMAGE}
# As on a server, packages may start services and install their documentation.
RUN apt-get update \
 && apt-get install -y --no-install-recommends systemd dbus sudo ca-certificates \
 && rm -rf /var/lib/apt/lists/* /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/docker
# These act on the kernel, which belongs to the host.
RUN systemctl mask systemd-binfmt.service proc-sys-fs-binfmt_misc.automount proc-sys-fs-binfmt_misc.mount \
      systemd-sysctl.service systemd-modules-load.service systemd-remount-fs.service systemd-pstore.service \
      sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount sys-fs-fuse-connections.mount \
      dev-hugepages.mount getty.target
COPY boot.sh /
ENV container=docker
STOPSIGNAL SIGRTMIN+3
CMD ["/boot.sh"]
