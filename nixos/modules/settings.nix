# The type of `services.litefs-py.settings`. The program checks the keys that have no option here.
{
  lib,
  format,
  hostName,
}:

let
  inherit (lib) mkOption types;

  option = type: description: mkOption { inherit type description; };
  withDefault =
    type: default: description:
    mkOption { inherit type default description; };
  string = withDefault types.str;
  optional = type: withDefault (types.nullOr type) null;
  text = optional types.str;
  texts = optional (types.listOf types.str);
  section =
    options:
    types.submodule {
      freeformType = format.type;
      inherit options;
    };
  part = description: options: withDefault (section options) { } description;

  backupTarget = section {
    url = option types.str "`file:///PATH` or `s3://BUCKET/PREFIX?region=REGION`.";
    credentials = text "For S3: a file like `~/.aws/credentials`; not in the store.";
    key_file = text "File with the key that encrypts the backup; not in the store.";
  };
  backup = section {
    targets = optional (types.listOf backupTarget) "Where the backup goes.";
    interval = text "How often changes are sent, such as `1s`.";
    keep = text "For how long every state can be restored, such as `168h`.";
    keep_daily = optional types.ints.unsigned "How many daily states are kept beyond `keep`.";
    keep_weekly = optional types.ints.unsigned "How many weekly states are kept.";
    keep_monthly = optional types.ints.unsigned "How many monthly states are kept.";
    exclude = texts "Databases that are left out. `*` stands for any characters.";
    drill_interval = text "How often a follower restores everything as a test.";
    drill_changed_interval = text "How often it restores what has changed.";
  };
  eventType = types.enum [
    "position"
    "deleted"
    "leader"
    "members"
    "health"
    "application"
    "incident"
  ];
  webhook = section {
    url = option types.str "Where events are posted. Every local user can read it.";
    secret_file = text "File with the key that signs requests; not in the store.";
    databases = texts "Only events of these databases. `*` stands for any characters.";
    types = optional (types.listOf eventType) "Only events of these types.";
  };
  receiver = section {
    ntfy = text "File with the URL of a topic of ntfy; not in the store.";
    slack = text "File with the URL of a webhook in Slack's format; not in the store.";
    mattermost = text "File with the URL of a webhook of Mattermost; not in the store.";
    discord = text "File with the URL of a webhook of Discord; not in the store.";
    telegram = text "File with the URL of a Telegram bot's `sendMessage`; not in the store.";
    gotify = text "File with the URL of Gotify's `/message`; not in the store.";
    json = text "File with a URL that takes JSON; not in the store.";
    command = texts "A program and its arguments. It gets each message as a mail.";
    after = text "How long a problem lasts before it is told, such as `30s`.";
  };
  node = types.submodule {
    options.id = option types.ints.positive "Its number, never used again.";
    options.name = string hostName "Its name." // {
      defaultText = lib.literalExpression "config.networking.hostName";
    };
  };
  member = section {
    id = option types.ints.positive "The member's number.";
    name = option types.str "The member's name, as in its certificate.";
    address = option types.str "Where the others reach it: `host:port`.";
  };
in
section {
  cluster = text "Name of the cluster.";
  bootstrap = withDefault types.bool false "Whether this machine begins the cluster: true on one.";
  node = optional node "Which member this machine is.";
  members = optional (types.listOf member) "All members, the same list on every one.";
  data_dir = string "/var/lib/litefs-py" "The directory in which the node stores its data.";
  backup = optional backup "Continuous backup (docs/operate/backup.md).";
  webhooks = optional (types.listOf webhook) "Where events go (docs/reference/events.md).";
  notify = optional (types.listOf receiver) "Who is told of problems (docs/operate/messages.md).";
  heartbeat = text "File with a URL that is called while all is safe; not in the store.";
  mount = part "Where applications find the databases." {
    path = string "/litefs" "The mount point.";
    owner = string "root" "Owner of the files.";
    group = string "root" "Group of the files.";
    mode = text "Mode of the files, in octal, as text.";
    files = optional types.bool ''
      It has no effect. With `false` the node logs a warning.
    '';
    exec = optional types.bool ''
      Whether programs and libraries on the mount can be executed. They can unless this is `false`.
    '';
  };
  mesh = part "How the nodes talk to each other." {
    listen = string "0.0.0.0:4321" "Address and port to listen on.";
    tls = part "The certificates, by their files." {
      ca = text "Certificate of the cluster's CA.";
      cert = text "This machine's certificate.";
      key = text "Its key; not in the store.";
    };
  };
}
