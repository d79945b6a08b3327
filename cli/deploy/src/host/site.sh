# shellcheck shell=sh
# Gives a daemon the site's proxy and CA, through a systemd drop-in and the system's trust store.

# find_site_files ROLE: sets the paths of a daemon's files, and how this distribution trusts a CA.
find_site_files() {
  if [ -d /etc/pki/ca-trust/source/anchors ]; then
    anchors=/etc/pki/ca-trust/source/anchors update_trust=update-ca-trust
    bundle=/etc/pki/tls/cert.pem
  elif [ -d /etc/pki/trust/anchors ]; then
    anchors=/etc/pki/trust/anchors update_trust=update-ca-certificates
    bundle=/etc/ssl/ca-bundle.pem
  else
    anchors=/usr/local/share/ca-certificates update_trust=update-ca-certificates
    bundle=/etc/ssl/certs/ca-certificates.crt
  fi
  site_environment="/etc/yard/$1.site.env"
  site_drop_in="/etc/systemd/system/yard-$1.service.d/yard-deploy.conf"
  site_ca_name="yard-deploy-$1"
  site_ca="$anchors/$site_ca_name.crt"
  if [ -e "$site_ca" ]; then had_site_ca=yes; else had_site_ca=; fi
}

# save_site_undo_state ROLE
save_site_undo_state() {
  find_site_files "$1"
  save_undo_state "$1" "$site_environment" "$site_drop_in" "$site_ca"
}

# reload_site_files: makes systemd and the trust store notice changed files.
reload_site_files() {
  if [ -n "$had_site_ca" ] || [ -e "$site_ca" ]; then
    # On Debian, the update would keep the links to a certificate that was removed or replaced.
    find /etc/ssl/certs -maxdepth 1 -lname "*$site_ca_name.*" -delete 2>/dev/null || true
    quietly "$update_trust" >/dev/null
  fi
  systemctl daemon-reload
}

# install_site_files ROLE: installs the files `environment` and `ca` of the current directory. `ca`
# may be empty.
install_site_files() {
  find_site_files "$1"
  # The variables are not in the drop-in, which every user can read: a URL may contain a password.
  printf '# Written by yard deploy.\n[Service]\nEnvironmentFile=-%s\n' "$site_environment" >drop-in
  if [ -s ca ]; then
    write_file "$site_ca" 644 <ca
    # Python's installers would use their own lists of CAs.
    echo "Environment=SSL_CERT_FILE=$bundle" >>drop-in
  else
    rm -f "$site_ca"
  fi
  write_file "$site_drop_in" 644 <drop-in
  reload_site_files
  # This file comes last, because the next deployment compares only its checksum.
  write_file "$site_environment" 600 <environment
}

# remove_site_files ROLE
remove_site_files() {
  find_site_files "$1"
  [ -e "$site_environment" ] || [ -e "$site_drop_in" ] || [ -e "$site_ca" ] || return 0
  rm -f "$site_ca" "$site_drop_in"
  rmdir "${site_drop_in%/*}" 2>/dev/null || true
  reload_site_files
  rm -f "$site_environment"
}
