AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  hsm-proxy in three zones: a network, a load balancer, and three machines, each with a proxy, two
  engines and an etcd member. See docs/aws.md.

Parameters:
  Bucket:
    Description: The S3 bucket, in this region, that contains the bundle.
    Type: String
    AllowedPattern: "[a-z0-9][a-z0-9.-]{2,62}"
  Bundle:
    Description: The SHA-256 of the bundle, which is hsm/SHA-256.tar in the bucket.
    Type: String
    AllowedPattern: "[0-9a-f]{64}"
  Host:
    Description: The site's host name.
    Type: String
    AllowedPattern: "[a-z0-9][a-z0-9.-]{0,252}"
  Upstream:
    Description: The upstream URL, such as http://10.77.1.80:3000.
    Type: String
    AllowedPattern: "(http|https|h2c)://[a-zA-Z0-9.-]+(:[0-9]{1,5})?"
  Certificate:
    Description: >-
      private-N: from a CA in the engines, which renews it; another N replaces it. chain: the file
      deploy/aws/chain.pem of the bundle. acme: from AcmeDirectory, to whose terms you agree.
    Type: String
    Default: private-1
    AllowedPattern: "private-[0-9]{1,4}|chain|acme"
  AcmeDirectory:
    Description: The ACME directory URL, if Certificate is acme.
    Type: String
    Default: https://acme-v02.api.letsencrypt.org/directory
    AllowedPattern: "https://[a-zA-Z0-9.:/_-]+"
  Clients:
    Description: The addresses that may reach the site.
    Type: String
    Default: 0.0.0.0/0
    AllowedPattern: "([0-9]{1,3}[.]){3}[0-9]{1,3}/[0-9]{1,2}"
  Without:
    Description: To replace a machine, update the stack with its number, and then with none.
    Type: String
    Default: none
    AllowedValues: [none, "1", "2", "3"]
  KeyName:
    Description: The SSH key of the user admin. Can't be changed later.
    Type: AWS::EC2::KeyPair::KeyName
  Network:
    Description: The first two octets of the new VPC's addresses. Can't be changed later.
    Type: String
    Default: "10.77"
    AllowedPattern: "10[.][0-9]{1,3}|172[.](1[6-9]|2[0-9]|3[01])|192[.]168"
  Zone1:
    Description: >-
      The availability zone of machine 1, such as us-west-1a. Set all three or none; the default is
      the region's first three. Can't be changed later.
    Type: String
    Default: ""
    AllowedPattern: "[a-z0-9-]*"
  Zone2:
    Description: The zone of machine 2. Must differ from Zone1.
    Type: String
    Default: ""
    AllowedPattern: "[a-z0-9-]*"
  Zone3:
    Description: The zone of machine 3. In a region with two zones, repeat one of them.
    Type: String
    Default: ""
    AllowedPattern: "[a-z0-9-]*"
  ExistingVpc:
    Description: >-
      The ID of a VPC to join instead of creating one. Requires the zones, subnets and addresses.
      None of them can be changed later.
    Type: String
    Default: ""
    AllowedPattern: "(vpc-[0-9a-f]+)?"
  MachineSubnets:
    Description: >-
      With ExistingVpc, the comma-separated subnets of machines 1, 2 and 3. They need a NAT gateway.
    Type: CommaDelimitedList
    Default: ",,"
    AllowedPattern: "(subnet-[0-9a-f]+)?"
  BalancerSubnets:
    Description: With ExistingVpc, one public subnet in each of the zones, comma-separated.
    Type: CommaDelimitedList
    Default: ""
    AllowedPattern: "(subnet-[0-9a-f]+)?"
  Address1:
    Description: With ExistingVpc, a free address in subnet 1 of MachineSubnets.
    Type: String
    Default: ""
    AllowedPattern: "(([0-9]{1,3}[.]){3}[0-9]{1,3})?"
  Address2:
    Description: With ExistingVpc, a free address in subnet 2 of MachineSubnets.
    Type: String
    Default: ""
    AllowedPattern: "(([0-9]{1,3}[.]){3}[0-9]{1,3})?"
  Address3:
    Description: With ExistingVpc, a free address in subnet 3 of MachineSubnets.
    Type: String
    Default: ""
    AllowedPattern: "(([0-9]{1,3}[.]){3}[0-9]{1,3})?"
  InstanceType:
    Description: Can't be changed later.
    Type: String
    Default: m6i.large
  Architecture:
    Description: Must match InstanceType and the packages. Can't be changed later.
    Type: String
    Default: amd64
    AllowedValues: [amd64, arm64]

Rules:
  AllZonesOrNone:
    RuleCondition: !Or
      - !Not [!Equals [!Ref Zone1, ""]]
      - !Not [!Equals [!Ref Zone2, ""]]
      - !Not [!Equals [!Ref Zone3, ""]]
    Assertions:
      - AssertDescription: Set Zone1, Zone2 and Zone3 together. The first two must differ.
        Assert: !And
          - !Not [!Equals [!Ref Zone1, ""]]
          - !Not [!Equals [!Ref Zone2, ""]]
          - !Not [!Equals [!Ref Zone3, ""]]
          - !Not [!Equals [!Ref Zone1, !Ref Zone2]]
  ExistingVpcIsComplete:
    RuleCondition: !Not [!Equals [!Ref ExistingVpc, ""]]
    Assertions:
      - AssertDescription: ExistingVpc requires the zones, both subnet lists and three addresses.
        Assert: !And
          - !Not [!Equals [!Ref Zone1, ""]]
          - !Not [!Contains [!Ref MachineSubnets, ""]]
          - !Not [!Contains [!Ref BalancerSubnets, ""]]
          - !Not [!Equals [!Ref Address1, ""]]
          - !Not [!Equals [!Ref Address2, ""]]
          - !Not [!Equals [!Ref Address3, ""]]
  NewVpcHasItsOwnAddresses:
    RuleCondition: !Equals [!Ref ExistingVpc, ""]
    Assertions:
      - AssertDescription: Subnets and addresses can only be set together with ExistingVpc.
        Assert: !And
          - !EachMemberEquals [!Ref MachineSubnets, ""]
          - !EachMemberEquals [!Ref BalancerSubnets, ""]
          - !Equals [!Ref Address1, ""]
          - !Equals [!Ref Address2, ""]
          - !Equals [!Ref Address3, ""]

Conditions:
  NewVpc: !Equals [!Ref ExistingVpc, ""]
  DefaultZones: !Equals [!Ref Zone1, ""]
  # A load balancer accepts only one subnet in each zone.
  HasThirdZone: !Or
    - !Condition DefaultZones
    - !Not [!Or [!Equals [!Ref Zone3, !Ref Zone1], !Equals [!Ref Zone3, !Ref Zone2]]]
  HasMachine1: !Not [!Equals [!Ref Without, "1"]]
  HasMachine2: !Not [!Equals [!Ref Without, "2"]]
  HasMachine3: !Not [!Equals [!Ref Without, "3"]]

Resources:
  # Machines. Their fixed addresses keep CloudFormation from replacing them by accident: it would
  # have to create the new one while the old one still has the address.

  Settings:
    Type: AWS::SSM::Parameter
    Properties:
      Description: What hsm-update reads. Unlike user data, it can change while the machines run.
      Type: String
      Value: !Sub
        - |
          BUCKET='${Bucket}'
          BUNDLE='${Bundle}'
          NETWORK='${Network}'
          ADDRESS1='${Address1}' ADDRESS2='${Address2}' ADDRESS3='${Address3}'
          ZONES='${First} ${Second} ${Third}'
          HOST='${Host}'
          UPSTREAM='${Upstream}'
          CERTIFICATE='${Certificate}'
          ACME_DIRECTORY='${AcmeDirectory}'
          UNSEAL_ARN='${Unseal}'
          ADMIN_ARN='${AdminPassword}'
          CA_ARN='${CaPassword}'
          WEB_ARN='${WebPassword}'
          CERTIFICATES_ARN='${Certificates}'
        - First: !If [NewVpc, !GetAtt Private1.AvailabilityZone, !Ref Zone1]
          Second: !If [NewVpc, !GetAtt Private2.AvailabilityZone, !Ref Zone2]
          Third: !If [NewVpc, !GetAtt Private3.AvailabilityZone, !Ref Zone3]

  Launch:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        # EC2 resolves this at each launch, so a new image does not change the stack.
        ImageId: !Sub resolve:ssm:/aws/service/debian/release/12/latest/${Architecture}
        InstanceType: !Ref InstanceType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Arn: !GetAtt Profile.Arn}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          # Holds the store and the audit logs, and outlives the machine.
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 40, Encrypted: true, DeleteOnTermination: false}
        # Any change to the resulting text would replace the machines of existing stacks.
        UserData:
          Fn::Base64: !Sub
            - |
              #!/bin/sh
              set -eu
              cat >/usr/local/sbin/hsm-update <<'END'
              #!/bin/sh
              # Brings this machine to what the stack's parameters say.
              set -aeu
              AWS_DEFAULT_REGION=${AWS::Region} AWS_PAGER=
              settings=$(aws ssm get-parameter --name '${Settings}' \
                  --query Parameter.Value --output text)
              eval "$settings"
              umask 022
              rm -rf /opt/hsm-bundle
              mkdir /opt/hsm-bundle
              cd /opt/hsm-bundle
              aws s3api get-object --bucket "$BUCKET" --key "hsm/$BUNDLE.tar" bundle.tar >/dev/null
              echo "$BUNDLE  bundle.tar" | sha256sum --check
              tar --extract --no-same-owner --file bundle.tar
              chmod -R u=rwX,go=rX .
              exec sh deploy/aws/machine.sh
              END
              chmod 755 /usr/local/sbin/hsm-update
              number=$(ip -o -4 address | sed -n '${AddressToNumber}')
              echo "$number" >/etc/hsm-machine
              if timeout 25m hsm-update; then status=SUCCESS; else status=FAILURE; fi
              aws cloudformation signal-resource --region ${AWS::Region} --status $status \
                  --stack-name '${AWS::StackId}' --logical-resource-id "Machine$number" \
                  --unique-id "$(cat /var/lib/cloud/data/instance-id)"
            - AddressToNumber: !If
                - NewVpc
                - !Sub s|.* ${Network}\.\([123]\)\.10/.*|\1|p
                - !Sub s|.* ${Address1}/.*|1|p;s|.* ${Address2}/.*|2|p;s|.* ${Address3}/.*|3|p

  Machine1:
    Type: AWS::EC2::Instance
    Condition: HasMachine1
    # The linter checks the empty default subnets, which the Rules exclude.
    Metadata: {cfn-lint: {config: {ignore_checks: [W1035]}}}
    DependsOn: [NetworkReady, EnginePorts, EtcdPorts]
    CreationPolicy: {ResourceSignal: {Timeout: PT30M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Launch, Version: !GetAtt Launch.LatestVersionNumber}
      SubnetId: !If [NewVpc, !Ref Private1, !Select [0, !Ref MachineSubnets]]
      PrivateIpAddress: !If [NewVpc, !Sub "${Network}.1.10", !Ref Address1]
      SecurityGroupIds: [!Ref MachineGroup]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-1"}]

  Machine2:
    Type: AWS::EC2::Instance
    Condition: HasMachine2
    Metadata: {cfn-lint: {config: {ignore_checks: [W1035]}}}
    DependsOn: [NetworkReady, EnginePorts, EtcdPorts]
    CreationPolicy: {ResourceSignal: {Timeout: PT30M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Launch, Version: !GetAtt Launch.LatestVersionNumber}
      SubnetId: !If [NewVpc, !Ref Private2, !Select [1, !Ref MachineSubnets]]
      PrivateIpAddress: !If [NewVpc, !Sub "${Network}.2.10", !Ref Address2]
      SecurityGroupIds: [!Ref MachineGroup]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-2"}]

  Machine3:
    Type: AWS::EC2::Instance
    Condition: HasMachine3
    Metadata: {cfn-lint: {config: {ignore_checks: [W1035]}}}
    DependsOn: [NetworkReady, EnginePorts, EtcdPorts]
    CreationPolicy: {ResourceSignal: {Timeout: PT30M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Launch, Version: !GetAtt Launch.LatestVersionNumber}
      SubnetId: !If [NewVpc, !Ref Private3, !Select [2, !Ref MachineSubnets]]
      PrivateIpAddress: !If [NewVpc, !Sub "${Network}.3.10", !Ref Address3]
      SecurityGroupIds: [!Ref MachineGroup]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-3"}]

  # Secrets. They outlive the stack, as the disks do.

  Unseal:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: Opens the store. Without it every key is lost.
      GenerateSecretString: {PasswordLength: 64, ExcludePunctuation: true}

  AdminPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: The first password of the user admin.
      GenerateSecretString: {PasswordLength: 32, ExcludePunctuation: true}

  CaPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: The password of the user ca.
      GenerateSecretString: {PasswordLength: 32, ExcludePunctuation: true}

  WebPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: The password of the user web, as whom the proxies log in.
      GenerateSecretString: {PasswordLength: 32, ExcludePunctuation: true}

  Certificates:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Description: What the machines show each other. Machine 1 writes it once.

  Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Action: "sts:AssumeRole", Principal: {Service: ec2.amazonaws.com}}
      Policies:
        - PolicyName: machine
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: s3:GetObject
                Resource: !Sub arn:${AWS::Partition}:s3:::${Bucket}/hsm/*
              - Effect: Allow
                Action: ssm:GetParameter
                Resource: !Sub
                  arn:${AWS::Partition}:ssm:${AWS::Region}:${AWS::AccountId}:parameter/${Settings}
              - Effect: Allow
                Action: secretsmanager:GetSecretValue
                Resource:
                  - !Ref Unseal
                  - !Ref AdminPassword
                  - !Ref CaPassword
                  - !Ref WebPassword
                  - !Ref Certificates
              - Effect: Allow
                Action: secretsmanager:PutSecretValue
                Resource: !Ref Certificates
              - Effect: Allow
                Action: cloudformation:SignalResource
                Resource: !Ref AWS::StackId

  Profile:
    Type: AWS::IAM::InstanceProfile
    Properties: {Roles: [!Ref Role]}

  # Security groups.

  BalancerGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The load balancer
      VpcId: !If [NewVpc, !Ref Vpc, !Ref ExistingVpc]
      SecurityGroupIngress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: !Ref Clients}
        - {IpProtocol: tcp, FromPort: 80, ToPort: 80, CidrIp: !Ref Clients}

  SshGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The endpoint for SSH
      VpcId: !If [NewVpc, !Ref Vpc, !Ref ExistingVpc]

  MachineGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The machines
      VpcId: !If [NewVpc, !Ref Vpc, !Ref ExistingVpc]
      SecurityGroupIngress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, SourceSecurityGroupId: !Ref BalancerGroup}
        - {IpProtocol: tcp, FromPort: 80, ToPort: 80, SourceSecurityGroupId: !Ref BalancerGroup}
        - {IpProtocol: tcp, FromPort: 9443, ToPort: 9443, SourceSecurityGroupId: !Ref BalancerGroup}
        - {IpProtocol: tcp, FromPort: 22, ToPort: 22, SourceSecurityGroupId: !Ref SshGroup}

  EnginePorts:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !Ref MachineGroup
      SourceSecurityGroupId: !Ref MachineGroup
      IpProtocol: tcp
      FromPort: 2223
      ToPort: 2224

  EtcdPorts:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !Ref MachineGroup
      SourceSecurityGroupId: !Ref MachineGroup
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2380

  Ssh:
    Type: AWS::EC2::InstanceConnectEndpoint
    # A VPC can have only one, so an existing VPC keeps its own way to log in.
    Condition: NewVpc
    Properties: {SubnetId: !Ref Private2, SecurityGroupIds: [!Ref SshGroup]}

  # The load balancer forwards TCP and preserves client addresses. Port 80 does not require a ready
  # proxy, because ACME challenges arrive there before the first certificate exists.

  Balancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    DependsOn: NetworkReady
    Metadata: {cfn-lint: {config: {ignore_checks: [W1030]}}}
    Properties:
      Type: network
      Scheme: internet-facing
      Subnets: !If
        - NewVpc
        - [!Ref Public1, !Ref Public2, !If [HasThirdZone, !Ref Public3, !Ref "AWS::NoValue"]]
        - !Ref BalancerSubnets
      SecurityGroups: [!Ref BalancerGroup]
      LoadBalancerAttributes: [{Key: load_balancing.cross_zone.enabled, Value: "true"}]

  HttpsTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !If [NewVpc, !Ref Vpc, !Ref ExistingVpc]
      Protocol: TCP
      Port: 443
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9443"
      HealthCheckPath: /readyz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      Targets:
        - !If [HasMachine1, {Id: !Ref Machine1}, !Ref "AWS::NoValue"]
        - !If [HasMachine2, {Id: !Ref Machine2}, !Ref "AWS::NoValue"]
        - !If [HasMachine3, {Id: !Ref Machine3}, !Ref "AWS::NoValue"]

  HttpsListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref Balancer
      Protocol: TCP
      Port: 443
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HttpsTargets}]

  HttpTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !If [NewVpc, !Ref Vpc, !Ref ExistingVpc]
      Protocol: TCP
      Port: 80
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9443"
      HealthCheckPath: /healthz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      Targets:
        - !If [HasMachine1, {Id: !Ref Machine1}, !Ref "AWS::NoValue"]
        - !If [HasMachine2, {Id: !Ref Machine2}, !Ref "AWS::NoValue"]
        - !If [HasMachine3, {Id: !Ref Machine3}, !Ref "AWS::NoValue"]

  HttpListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref Balancer
      Protocol: TCP
      Port: 80
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HttpTargets}]

  # Network. One NAT gateway is enough: the machines need it for installation and ACME, but not to
  # boot or serve.

  Vpc:
    Type: AWS::EC2::VPC
    Condition: NewVpc
    Properties: {CidrBlock: !Sub "${Network}.0.0/16", EnableDnsHostnames: true}

  Gateway:
    Type: AWS::EC2::InternetGateway
    Condition: NewVpc

  GatewayAttachment:
    Type: AWS::EC2::VPCGatewayAttachment
    Condition: NewVpc
    Properties: {VpcId: !Ref Vpc, InternetGatewayId: !Ref Gateway}

  NatAddress:
    Type: AWS::EC2::EIP
    Condition: NewVpc
    DependsOn: GatewayAttachment
    Properties: {Domain: vpc}

  Nat:
    Type: AWS::EC2::NatGateway
    Condition: NewVpc
    DependsOn: [PublicRoute, Public1Routes]
    Properties: {SubnetId: !Ref Public1, AllocationId: !GetAtt NatAddress.AllocationId}

  PublicTable:
    Type: AWS::EC2::RouteTable
    Condition: NewVpc
    Properties: {VpcId: !Ref Vpc}

  PublicRoute:
    Type: AWS::EC2::Route
    Condition: NewVpc
    DependsOn: GatewayAttachment
    Properties:
      RouteTableId: !Ref PublicTable
      DestinationCidrBlock: 0.0.0.0/0
      GatewayId: !Ref Gateway

  Public1:
    Type: AWS::EC2::Subnet
    Condition: NewVpc
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.101.0/24
      AvailabilityZone: !If [DefaultZones, !Select [0, !GetAZs ""], !Ref Zone1]

  Public1Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Condition: NewVpc
    Properties: {SubnetId: !Ref Public1, RouteTableId: !Ref PublicTable}

  Public2:
    Type: AWS::EC2::Subnet
    Condition: NewVpc
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.102.0/24
      AvailabilityZone: !If [DefaultZones, !Select [1, !GetAZs ""], !Ref Zone2]

  Public2Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Condition: NewVpc
    Properties: {SubnetId: !Ref Public2, RouteTableId: !Ref PublicTable}

  Public3:
    Type: AWS::EC2::Subnet
    Condition: NewVpc
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.103.0/24
      AvailabilityZone: !If [DefaultZones, !Select [2, !GetAZs ""], !Ref Zone3]

  Public3Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Condition: NewVpc
    Properties: {SubnetId: !Ref Public3, RouteTableId: !Ref PublicTable}

  PrivateTable:
    Type: AWS::EC2::RouteTable
    Condition: NewVpc
    Properties: {VpcId: !Ref Vpc}

  PrivateRoute:
    Type: AWS::EC2::Route
    Condition: NewVpc
    Properties:
      RouteTableId: !Ref PrivateTable
      DestinationCidrBlock: 0.0.0.0/0
      NatGatewayId: !Ref Nat

  Private1:
    Type: AWS::EC2::Subnet
    Condition: NewVpc
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.1.0/24
      AvailabilityZone: !If [DefaultZones, !Select [0, !GetAZs ""], !Ref Zone1]

  Private1Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Condition: NewVpc
    Properties: {SubnetId: !Ref Private1, RouteTableId: !Ref PrivateTable}

  Private2:
    Type: AWS::EC2::Subnet
    Condition: NewVpc
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.2.0/24
      AvailabilityZone: !If [DefaultZones, !Select [1, !GetAZs ""], !Ref Zone2]

  Private2Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Condition: NewVpc
    Properties: {SubnetId: !Ref Private2, RouteTableId: !Ref PrivateTable}

  Private3:
    Type: AWS::EC2::Subnet
    Condition: NewVpc
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: !Sub ${Network}.3.0/24
      AvailabilityZone: !If [DefaultZones, !Select [2, !GetAZs ""], !Ref Zone3]

  Private3Routes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Condition: NewVpc
    Properties: {SubnetId: !Ref Private3, RouteTableId: !Ref PrivateTable}

  # DependsOn can't name a conditional resource, but a reference in an !If has the same effect.
  NetworkReady:
    Type: AWS::CloudFormation::WaitConditionHandle
    Metadata:
      Routes: !If
        - NewVpc
        - - !Ref PublicRoute
          - !Ref PrivateRoute
          - !Ref Private1Routes
          - !Ref Private2Routes
          - !Ref Private3Routes
        - []

Outputs:
  Address:
    Description: Point the site's DNS record to this name.
    Value: !GetAtt Balancer.DNSName
  Unseal:
    Description: Keep a copy of this secret outside this account.
    Value: !Ref Unseal
  AdminPassword:
    Description: The secret with the first password of the user admin.
    Value: !Ref AdminPassword
  Certificates:
    Description: The secret with the internal certificates.
    Value: !Ref Certificates
  Vpc:
    Description: The VPC, for your web servers.
    Value: !If [NewVpc, !Ref Vpc, !Ref ExistingVpc]
  Subnets:
    Description: The machines' subnets.
    Value: !If
      - NewVpc
      - !Sub ${Private1},${Private2},${Private3}
      - !Join [",", !Ref MachineSubnets]
  MachineGroup:
    Description: Let this security group reach your web servers.
    Value: !Ref MachineGroup
  SshGroup:
    Description: Members of this security group may connect to the machines by SSH.
    Value: !Ref SshGroup
