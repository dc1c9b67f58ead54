# Secrets are files outside the store, which every user can read.
{ config, lib, ... }:

let
  inherit (lib) mkIf mkOption types;
  cfg = config.services.litefs-py;
  inherit (cfg) settings;

  # Collects the file under this key from each entry of a list in `settings`.
  filesOf =
    name: entries: key:
    let
      pair = index: entry: lib.nameValuePair "settings.${name}.${toString index}.${key}" entry.${key};
    in
    lib.listToAttrs (lib.imap0 pair (lib.defaultTo [ ] entries));
  targetFiles = filesOf "backup.targets" (settings.backup.targets or null);
  webhookFiles = filesOf "webhooks" settings.webhooks;
  receiverFiles = filesOf "notify" settings.notify;
  # The program also takes the URLs themselves here, but they would be in the store.
  urlFiles =
    receiverFiles "ntfy"
    // receiverFiles "slack"
    // receiverFiles "mattermost"
    // receiverFiles "discord"
    // receiverFiles "telegram"
    // receiverFiles "gotify"
    // receiverFiles "json"
    // {
      "settings.heartbeat" = settings.heartbeat;
    };
  # Files that hold secrets, by the option that names them.
  secrets =
    lib.mapAttrs' (name: lib.nameValuePair "credentials.${name}") cfg.credentials
    // targetFiles "credentials"
    // targetFiles "key_file"
    // webhookFiles "secret_file"
    // urlFiles
    // {
      inherit (cfg) seedFile environmentFile;
      "join.tokenFile" = cfg.join.tokenFile or null;
      "settings.mesh.tls.key" = settings.mesh.tls.key;
      "settings.mesh.tls.ca_key" = settings.mesh.tls.ca_key or null;
      "settings.api.token_file" = settings.api.token_file or null;
    };

  inStore = file: lib.hasPrefix builtins.storeDir (toString file);
  # A path without quotes is copied into the store when the configuration is written.
  isCopied = option: file: lib.hasPrefix "settings." option && builtins.isPath file;
in
{
  options.services.litefs-py = {
    credentials = mkOption {
      type = types.attrsOf types.path;
      default = { };
      example = {
        s3 = "/run/secrets/s3";
      };
      description = ''
        Files that systemd hands to the node at its start (`LoadCredential`); not in the store. `settings` names each as
        `/run/credentials/litefs-py.service/NAME`.
      '';
    };

    environmentFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      description = "Environment of the daemon (systemd.exec(5)); not in the store.";
    };
  };

  config = mkIf cfg.enable {
    assertions =
      lib.mapAttrsToList (option: file: {
        assertion = !inStore file && !isCopied option file;
        message = "services.litefs-py.${option} is in the Nix store, which everyone can read: name a file outside, as text.";
      }) secrets
      ++ lib.mapAttrsToList (option: file: {
        assertion = file == null || lib.hasPrefix "/" file;
        message = "services.litefs-py.${option} is a secret, and everyone can read the Nix store: name a file that holds the URL.";
      }) urlFiles;

    systemd.services.litefs-py.serviceConfig = {
      EnvironmentFile = mkIf (cfg.environmentFile != null) cfg.environmentFile;
      LoadCredential = lib.mapAttrsToList (name: file: "${name}:${toString file}") cfg.credentials;
    };
  };
}
