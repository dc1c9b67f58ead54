# Facts of the one system of the flake in `directory`, which holds a block of the manual.
{ nixpkgs, directory }:

let
  flakeOf = import ./flake-of.nix;
  inputs = {
    nixpkgs = flakeOf nixpkgs { };
    litefs-py = flakeOf ../../.. { inherit (inputs) nixpkgs; };
    disko.nixosModules.disko = ./others.nix;
  };
  systems = builtins.attrValues (flakeOf directory inputs).nixosConfigurations;
  inherit (builtins.head systems) config;
  inherit (config.services) grafana uptime-kuma;
in
import ./system.nix config
// {
  derivation = builtins.unsafeDiscardStringContext config.system.build.toplevel.drvPath;
  listening = {
    grafana = "${grafana.settings.server.http_addr}:${toString grafana.settings.server.http_port}";
    uptime-kuma = "${uptime-kuma.settings.HOST or ""}:${uptime-kuma.settings.PORT or ""}";
  };
}
